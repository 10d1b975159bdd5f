"""Reported faults that no other test covers."""

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import (
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    LocalKvRepository,
    LocalQueueRepository,
    QstoreError,
    TransportRepository,
)
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

COUNT = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
print(connection.execute(f"SELECT count(*) FROM {sys.argv[2]}").fetchone()[0])
connection.close()
"""


@pytest.mark.parametrize("kind", [AsyncTransportRepository, AsyncLocalKvRepository, AsyncLocalQueueRepository])
def test_asyncio_run_accepts_what_open_returns(kind: Any, tmp_path: Path) -> None:
    store = asyncio.run(kind.open(tmp_path))
    asyncio.run(store.close())


@pytest.mark.timing
def test_a_cancelled_write_session_does_not_wait_for_the_write_lock(tmp_path: Path) -> None:
    async def write(engine: Any) -> None:
        async with qstore.async_write_session(engine):
            pytest.fail("another program has the write lock")

    async def cancel() -> bool:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.sqlite'}?timeout=60")
        writing = asyncio.create_task(write(engine))
        await asyncio.sleep(0.2)
        writing.cancel()
        done, _ = await asyncio.wait([writing], timeout=30)
        await asyncio.gather(writing, return_exceptions=True)
        await engine.dispose()
        return bool(done)

    with closing(sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        assert asyncio.run(cancel())


@pytest.mark.parametrize("settle", ["ack", "nack", "extend", "dead_letter", "give_back"])
def test_a_message_with_a_negative_seq_can_be_settled(settle: str, tmp_path: Path) -> None:
    file = tmp_path / "transport.sqlite"
    with TransportRepository.open(file, event_type=str) as transport:
        with closing(sqlite3.connect(file)) as other, other:
            other.execute("INSERT INTO messages (seq, group_id, event) VALUES (-3, 'group', '\"event\"')")
            other.execute("INSERT INTO groups (group_id) VALUES ('group')")
        lease = transport.claim("worker", 30)
        assert lease is not None
        assert lease.seq == -3
        getattr(transport, settle)(lease)


def test_doctor_accepts_an_engine_of_open_engine(tmp_path: Path) -> None:
    file = tmp_path / "transport.sqlite"
    TransportRepository.open(file).close()
    with disposed(qstore.open_engine(file)) as engine:
        assert not [found for found in qstore.doctor(engine) if found.severity == "problem"]


WRITES: dict[str, tuple[Any, str, Callable[[Any, int], object]]] = {
    "transport": (TransportRepository, "messages", lambda store, n: store.publish("g", qstore.Event(kind=f"{n}"))),
    "localkv": (LocalKvRepository, "kv", lambda store, n: store.put(f"{n}", b"v")),
    "localqueue": (LocalQueueRepository, "messages", lambda store, n: store.send(f"{n}")),
}


@pytest.mark.parametrize("name", WRITES)
def test_no_reported_write_is_lost_after_the_process_has_read_its_own_file(name: str, tmp_path: Path) -> None:
    """Closing any descriptor of a file releases all locks of the process. Another process can then delete the log."""
    kind, table, write = WRITES[name]
    file = tmp_path / f"{name}.sqlite"

    def count() -> int:
        return int(subprocess.run([sys.executable, "-c", COUNT, file, table], capture_output=True, check=True).stdout)

    with kind.open(file) as store:
        write(store, 0)
        file.read_bytes()
        count()
        written = 1
        with suppress(QstoreError):  # the store may refuse to write
            for number in range(1, 50):
                write(store, number)
                written += 1
        assert count() >= written


def test_write_session_undoes_only_its_own_part_of_an_outer_transaction(tmp_path: Path) -> None:
    with disposed(create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")) as engine:
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
        with engine.connect() as connection:
            connection.begin()
            connection.execute(text("INSERT INTO orders VALUES (1)"))
            sessions = sessionmaker(connection, join_transaction_mode="create_savepoint")
            with suppress(LookupError), qstore.write_session(sessions) as session:
                session.execute(text("INSERT INTO orders VALUES (2)"))
                raise LookupError
            assert list(connection.scalars(text("SELECT id FROM orders"))) == [1]
