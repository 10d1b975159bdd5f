"""Reads the schema of a database on MySQL, runs scripts on it, and interrupts migrations."""

import re
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

from sqlalchemy import URL, Engine, NullPool, create_engine, event

from tests.support import mysql

_OWN = "table_schema = database() AND table_name NOT LIKE '%alembic_version'"
_PARTS = (
    f"SELECT table_name, engine, row_format FROM information_schema.tables WHERE {_OWN}",
    f"""SELECT table_name, column_name, column_type, is_nullable, collation_name, extra = 'auto_increment'
          FROM information_schema.columns WHERE {_OWN} ORDER BY table_name, ordinal_position""",
    f"""SELECT table_name, index_name, column_name FROM information_schema.statistics WHERE {_OWN}
         ORDER BY table_name, index_name, seq_in_index""",
)


class Killed(BaseException):
    """The end of a process."""


def engine_on(url: URL) -> Engine:
    """Return an engine that needs no `dispose`."""
    return create_engine(url, poolclass=NullPool)


def killed_at(url: URL, number: int) -> Engine:
    """Return an engine that runs `number` statements that change something, and loses its connection at the next."""
    engine = engine_on(url)
    changes = count()

    @event.listens_for(engine, "before_cursor_execute")
    def kill(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if re.match(r"\s*(CREATE|ALTER|DROP|INSERT|UPDATE|DELETE|COMMIT)", statement) and next(changes) == number:
            connection.invalidate()
            raise Killed

    return engine


def tables_of(url: URL) -> list[str]:
    """Return the names of the tables."""
    return [name for (name,) in mysql.rows(url, "SHOW TABLES")]


def schema_of(url: URL) -> dict[str, list[tuple[Any, ...]]]:
    """Return the engine, the columns and the indexes of each table."""
    schema: dict[str, list[tuple[Any, ...]]] = {}
    for query in _PARTS:
        for table, *part in mysql.rows(url, query):
            schema.setdefault(table, []).append(tuple(part))
    return schema


def run_script(url: URL, script: str) -> None:
    """Run a script as the client `mysql` does, in the server's default SQL mode."""
    with mysql.connect(url) as connection:
        connection.query("SET sql_mode = DEFAULT")
        for statement in re.sub(r"(?m)^--.*", "", script).split(";\n"):
            if statement.strip():
                connection.query(statement)


def each_kill(url: URL, prepare: Callable[[], object], change: Callable[[Engine], object]) -> Iterator[None]:
    """Yield after each run of `change` that was killed, each time at a later statement that changes something."""
    for number in count():
        prepare()
        try:
            change(killed_at(url, number))
        except Killed:
            yield
        else:
            assert number > 0
            return


def drop_tables(url: URL) -> None:
    """Empty a database."""
    for table in tables_of(url):
        mysql.rows(url, f"DROP TABLE {table}")
