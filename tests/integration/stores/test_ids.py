"""Integers have 64 bits, and ids are never reused. Case H33."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import BigInteger, MetaData, Table, create_engine, insert, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from qstore import Event, LocalQueueRepository, TransportRepository, migrate, open_engine
from qstore.models import KvEntry, QueueMessage, TransportMessage
from tests.support.backends import Backend, ManualClock
from tests.support.situations import disposed, new_store, plain

pytestmark = pytest.mark.slow

FAR = 4_102_444_800.0
"""A time in the year 2100. In milliseconds, it needs more than 32 bits."""


class Base(DeclarativeBase):
    """Declarative base of an application."""


class Naive(Base):
    """Model with a BigInteger key, which works on PostgreSQL."""

    __tablename__ = "naive"

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    data: Mapped[str]


def test_the_traps_are_real_bigint_keys_fail_and_plain_rowids_are_reused(tmp_path: Path) -> None:
    path = tmp_path / "bare.sqlite"
    with disposed(create_engine(f"sqlite:///{path}")) as engine:
        Base.metadata.create_all(engine)
        with Session(engine) as session:
            session.add(Naive(data="a"))
            with pytest.raises(IntegrityError, match="NOT NULL"):
                session.flush()
    with plain(path) as bare:
        bare.execute("CREATE TABLE plain (id INTEGER PRIMARY KEY, data TEXT)")
        ids = []
        for _ in range(2):
            ids.append(bare.execute("INSERT INTO plain (data) VALUES ('a')").lastrowid)
            bare.execute("DELETE FROM plain")
        assert ids == [1, 1]


@pytest.mark.parametrize("model", [TransportMessage, QueueMessage])
def test_the_keys_of_the_models_are_integer_keys_with_autoincrement(model: type[Any], tmp_path: Path) -> None:
    """Checks the tables that the models create, and those that the revisions create."""
    table: Table = model.__table__
    with disposed(create_engine(f"sqlite:///{tmp_path}/model.sqlite")) as engine:
        table.metadata.create_all(engine)
        with engine.connect() as connection:
            made = connection.exec_driver_sql("SELECT sql FROM sqlite_master WHERE name = 'messages'").scalar_one()
    store = "transport" if model is TransportMessage else "localqueue"
    with plain(new_store(tmp_path, store)) as look:
        [(migrated,)] = look.execute("SELECT sql FROM sqlite_master WHERE name = 'messages'").fetchall()
    for sql in (made, migrated):
        first_column = " ".join(sql.split("(", 1)[1].split(",")[0].split())
        assert first_column in ("seq INTEGER PRIMARY KEY AUTOINCREMENT", "id INTEGER PRIMARY KEY AUTOINCREMENT")


def test_epoch_milliseconds_are_stored_exactly(file_backend: Backend, clock: ManualClock) -> None:
    backend = file_backend
    clock.now = FAR + 0.123
    kv, queue = backend.localkv(clock=clock), backend.localqueue(clock=clock)
    kv.put("a", b"", ttl=86_400)
    queue.send("a")
    queue.receive(visibility_timeout=0.001)
    assert backend.sql("localkv", "SELECT expires_at, typeof(expires_at) FROM {kv}") == [(4_102_531_200_123, "integer")]
    assert backend.sql("localqueue", "SELECT enqueued_at, visible_at FROM {messages}") == [
        (4_102_444_800_123, 4_102_444_800_124)
    ]


def test_the_mapped_classes_read_and_write_64_bits(tmp_path: Path) -> None:
    with disposed(open_engine(new_store(tmp_path, "localkv"))) as engine, Session(engine) as session:
        session.execute(insert(KvEntry).values(key="a", value=b"", expires_at=2**63 - 1))
        assert session.scalars(select(KvEntry.expires_at)).all() == [2**63 - 1]
        session.rollback()
    with disposed(open_engine(new_store(tmp_path, "localqueue"))) as engine, Session(engine) as session:
        message = QueueMessage(payload_type="text", payload_data="a", enqueued_at=2**62, visible_at=2**62)
        session.add(message)
        session.flush()
        assert (message.id, message.visible_at) == (1, 2**62)


def _emptied_by_acks(queue: LocalQueueRepository) -> None:
    for message in queue.receive(9):
        queue.ack(message.receipt_handle)


@pytest.mark.parametrize("empty", [_emptied_by_acks, lambda queue: queue.purge()], ids=["acks", "a purge"])
def test_an_id_is_never_reused_and_an_old_handle_does_not_match_a_new_message(
    empty: Callable[[Any], object], backend: Backend, clock: ManualClock
) -> None:
    queue = backend.localqueue(clock=clock)
    ids = queue.send_many(["a", "b"])
    old = queue.receive(2, visibility_timeout=0)
    empty(queue)
    ids.append(queue.send("c"))
    assert len(set(ids)) == 3
    assert ids == sorted(ids)
    for message in old:
        queue.nack(message.receipt_handle, strict=False)
        queue.ack(message.receipt_handle, strict=False)
    [left] = queue.receive(9)
    assert (left.id, left.payload, left.attempt) == (ids[-1], "c", 1)


def test_a_seq_is_never_reused_and_an_old_lease_does_not_match_a_new_message(
    backend: Backend, clock: ManualClock
) -> None:
    """The group, the worker and the time are the same. Only the seq is different."""
    transport = backend.transport(clock=clock)
    seqs, leases = [], []
    for _ in range(3):
        seqs.append(transport.publish("g", Event(kind="k")))
        lease = transport.claim("w", 5)
        assert lease is not None
        leases.append(lease)
        for old in leases[:-1]:
            transport.nack(old, strict=False)
            transport.ack(old, strict=False)
        assert transport.claim("w", 5) is None
        transport.ack(lease)
    assert len(set(seqs)) == 3
    assert seqs == sorted(seqs)


def test_ids_continue_after_closing_vacuum_and_another_upgrade(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localqueue")
    with LocalQueueRepository.open(tmp_path) as queue:
        first = queue.send("a")
        queue.purge()
    with plain(path) as other:
        other.execute("VACUUM")
    with disposed(open_engine(path)) as engine:
        migrate.upgrade(engine)
    with LocalQueueRepository.open(tmp_path) as queue:
        assert queue.send("b") > first


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_ids_are_never_reused_after_the_table_was_rebuilt_from_the_model(store: str, tmp_path: Path) -> None:
    """A batch migration of Alembic does this: it creates a new table, copies the rows, and drops the old table."""
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    path = new_store(tmp_path, store)

    def add() -> int:
        if store == "transport":
            with TransportRepository.open(path) as transport:
                return transport.publish("g", Event(kind="k"))
        with LocalQueueRepository.open(tmp_path) as queue:
            return queue.send("a")

    highest = add()
    with disposed(open_engine(path)) as engine, engine.begin() as connection:
        table: Any = {"transport": TransportMessage, "localqueue": QueueMessage}[store].__table__
        operations = Operations(MigrationContext.configure(connection))
        copied = table.to_metadata(MetaData())
        with operations.batch_alter_table("messages", recreate="always", copy_from=copied):
            pass
    newer = add()
    with plain(path) as other:
        other.execute("DELETE FROM messages")
    assert highest < newer < add()


@pytest.mark.parametrize("id", [2**31, 2**53 + 1, 2**63 - 1, 2**63, 10**40])
def test_a_handle_with_a_large_id_matches_no_other_message(id: int, tmp_path: Path) -> None:
    """There is no such message, so nothing happens. Message 1 is not affected either."""
    new_store(tmp_path, "localqueue")
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("a")
        [message] = queue.receive()
        uuid = message.receipt_handle.partition(":")[2]
        queue.ack(f"{id}:{uuid}")
        queue.nack(f"{id}:{uuid}")
        assert queue.purge() == 1


def test_messages_with_very_large_ids_can_be_delivered_and_acked(tmp_path: Path) -> None:
    """Uses the highest id but one of SQLite."""
    path = new_store(tmp_path, "localqueue")
    with plain(path) as other:
        other.execute("DELETE FROM sqlite_sequence")
        other.execute("INSERT INTO sqlite_sequence VALUES ('messages', ?)", (2**63 - 3,))
    with LocalQueueRepository.open(tmp_path) as queue:
        assert queue.send("a") == 2**63 - 2
        [message] = queue.receive()
        queue.ack(message.receipt_handle)
        assert queue.purge() == 0
