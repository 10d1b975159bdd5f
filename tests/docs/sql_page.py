"""Records the statements of docs/sql.md from real calls."""

import re
from collections.abc import Iterator
from inspect import cleandoc
from unittest import mock

from sqlalchemy import Engine, MetaData, event

import qstore
from qstore.backends.postgresql.notifier import QUEUES
from tests.support.manual import WIDTH

TITLES = {"postgresql": "PostgreSQL", "mysql": "MySQL", "sqlite": "SQLite"}

BREAKS = (r"(?<=\S) (?=(FROM|WHERE|UNION|STRAIGHT_JOIN|ON|AND|SET|ORDER|FOR|CASE) )", r"(?<=,) ", r"(?<=\S) ")
"""The spaces at which a long line is wrapped, with the best kind first."""


def run_operations(engine: Engine) -> Iterator[str | None]:
    """Create the stores, and run the operations twice, because a first use also checks the store.

    Yields after each operation: its heading on the page, or None if the page does not show it.
    """
    metadata = MetaData()
    stores = qstore.mount(metadata)
    metadata.create_all(engine)
    transport = stores.transport(engine)
    queue = stores.localqueue(engine)
    kv = stores.localkv(engine)
    for _ in range(2):
        transport.publish("ada", qstore.Event(kind="placed"))
        yield "Publish"
        lease = transport.claim("worker")
        assert lease is not None
        yield "Claim"
        transport.ack(lease)
        yield "Ack"
        queue.send("text")
        yield None
        [message] = queue.receive()
        yield "Receive"
        queue.ack(message)
        kv.delete("key")
        yield None
        was_stored = kv.put("key", b"old", if_not_exists=True)
        assert was_stored
        yield "Conditional put"
        kv.put("key", b"new")
        yield "Upsert"


def record(engine: Engine) -> dict[str, str]:
    """Return the SQL of each operation's last run by its heading."""
    statements: list[str] = []

    @event.listens_for(engine, "before_cursor_execute", named=True)
    def note(statement: str, **_: object) -> None:
        if statement != QUEUES.is_held:  # the clock decides when this check for listeners runs
            statements.append(laid_out(statement))

    recorded = {}
    with (
        mock.patch("random.random", return_value=1),  # the highest draw starts no clean-up
        mock.patch("qstore.localkv.sweep.draw", return_value=1),
        mock.patch("qstore.backends.mysql.database.seems_alive", return_value=True),  # also on a stalled machine
    ):
        for heading in run_operations(engine):
            if heading is not None:
                recorded[heading] = "\n".join(statements)
            statements.clear()
    return recorded


def laid_out(statement: str) -> str:
    """Return a statement with its own line breaks, and further breaks where a line is too long for the page."""
    lines = []
    for line in f"{cleandoc(statement).strip()};".splitlines():
        indentation = " " * (len(line) - len(line.lstrip()) + 4)
        rest = line.rstrip()
        while len(rest) > WIDTH:
            position = best_break(rest)
            lines.append(rest[:position])
            rest = indentation + rest[position:].lstrip()
        lines.append(rest)
    return "\n".join(lines) + "\n"


def best_break(line: str) -> int:
    """Return the position of the space at which to wrap a line. It is never inside a string literal."""
    for pattern in BREAKS:
        spaces = [found.start() for found in re.finditer(pattern, line)]
        for position in reversed(spaces):
            is_in_literal = line.count("'", 0, position) % 2 == 1
            if position <= WIDTH and not is_in_literal:
                return position
    raise AssertionError(f"Found no space at which to wrap {line!r}")


def with_statements(page: str, dialect: str, recorded: dict[str, str]) -> str:
    """Return the text of the page, with the recorded SQL in the blocks of one database."""
    for operation, sql in recorded.items():
        heading = f"### {operation} on {TITLES[dialect]}"
        block = re.search(rf"^{heading}\n[^#]*?^```sql\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
        assert block, f"The page needs a block of SQL under the heading {heading!r}"
        page = page[: block.start(1)] + sql + page[block.end(1) :]
    return page
