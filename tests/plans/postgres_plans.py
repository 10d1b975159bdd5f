"""Prepare statements on PostgreSQL, and read their plans."""

import re
from collections.abc import Iterator
from typing import Any

import psycopg

from qstore.backends.sql import Statement
from tests.support.backends import MOUNTED


def prepare(connection: psycopg.Connection[Any], name: str, store: str, statement: Statement, binds: Any) -> None:
    text = re.sub(r"(?<!:):([a-z_]+)", lambda found: f"${_order(statement).index(found[1]) + 1}", statement.text)
    connection.execute(f"PREPARE {name} AS {MOUNTED.of(store).render(text)}".encode())
    for _ in range(12):
        with connection.transaction(force_rollback=True):
            connection.execute(_execution(name, statement, binds))


def explained(
    connection: psycopg.Connection[Any], name: str, statement: Statement, binds: Any, before: str = ""
) -> Any:
    """Run a prepared statement, return its plan, and roll back."""
    with connection.transaction(force_rollback=True):
        connection.execute(before.encode())
        row = connection.execute(b"EXPLAIN (ANALYZE, FORMAT JSON) " + _execution(name, statement, binds)).fetchone()
    assert row is not None
    return row[0][0]["Plan"]


def _execution(name: str, statement: Statement, binds: dict[str, Any]) -> bytes:
    values = ", ".join(_literal(binds.get(each)) for each in _order(statement))
    return (f"EXECUTE {name} ({values})" if values else f"EXECUTE {name}").encode()


def _order(statement: Statement) -> list[str]:
    return list(dict.fromkeys(re.findall(r"(?<!:):([a-z_]+)", statement.text)))


def _literal(value: Any) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return f"'\\x{value.hex()}'"
    if isinstance(value, list):
        parts = (rf"\\x{each.hex()}" if isinstance(each, bytes) else str(each) for each in value)
        return "'{" + ", ".join(f'"{each}"' for each in parts) + "}'"
    return f"'{value}'" if isinstance(value, str) else str(value)


def nodes(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for each in plan.get("Plans", ()):
        yield from nodes(each)


def described(node: dict[str, Any]) -> str:
    where = node.get("Index Name") or node.get("Relation Name") or node.get("CTE Name") or ""
    return f"{node['Node Type']} {where} took {node['Actual Rows']} rows {node['Actual Loops']} times"
