"""With pg8000, qstore joins the application's transactions, and refuses everything else by name."""

import pytest
from sqlalchemy import MetaData, create_engine, func, select
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.support.databases import empty_database

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])

TEXTS = ["null", "Null", "NULL", " null ", '"null"', "", "a,b", "{a}", "\\", '\\"', "'", "\t\n", "ä"]
"""Texts that could be misread in the literal of an array."""


@tasks.task
def greet() -> None: ...


@pytest.fixture
def engines(tmp_path):
    """An engine with pg8000, and one with psycopg."""
    with empty_database("postgresql", tmp_path) as other:
        url = other.url.set(drivername="postgresql+pg8000", query={})
        if host := other.url.query.get("host"):
            url = url.set(query={"unix_sock": f"{host}/.s.PGSQL.{url.port or 5432}"})
        metadata.create_all(engine := create_engine(url))
        yield engine, other
        engine.dispose()


def test_calls_are_sent_and_found_in_a_transaction(engines):
    engine, other = engines
    greet.send(engine)
    with Session(engine) as session:
        sent = greet.options(queue="ordered").send(session)
        greet.send_on_commit(session)
        session.commit()
        assert tasks.status(session, sent) in tasks.find(session, state="queued")
    assert tasks.worker(sessionmaker(other)).drain() == 3


def test_a_batch_of_keys_can_have_the_key_null(engines):
    engine, _ = engines
    values = {"null": b"1", "Null": b"2", "NULL": b"3", "other": b"null"}
    with Session(engine) as session:
        kv = tasks.stores.localkv(session)
        kv.put_many(values)
        assert kv.get_many(list(values)) == values
        kv.delete_many(["null"])
        assert kv.get("null") is None


@pytest.mark.parametrize("payloads", [[None, 1], TEXTS])
def test_a_batch_of_payloads_arrives_unchanged(engines, payloads):
    engine, _ = engines
    with Session(engine) as session:
        queue = tasks.stores.localqueue(session, name="plain")
        queue.send_many(payloads)
        assert [message.payload for message in queue.receive(len(payloads))] == payloads


def test_the_rest_is_refused_and_the_engine_stays_sound(engines):
    engine, _ = engines

    def send_in_autocommit():
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            greet.send(connection)

    for entry in (
        lambda: tasks.worker(sessionmaker(engine)).drain(),
        lambda: tasks.worker(sessionmaker(engine)).run(),
        lambda: qstore.Worker(tasks.stores.transport(engine, name="ordered"), lambda message: None).drain(),
        lambda: tasks.find(engine),
        lambda: tasks.stores.localkv(engine).get("key"),
        send_in_autocommit,
        lambda: qstore.open_view(engine),
    ):
        with pytest.raises(qstore.BackendUnsupported, match="found pg8000"):
            entry()
    engine.dispose()
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(tasks.Call)) == 0
