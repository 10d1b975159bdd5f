"""Unique keys go on counting when a deployment puts another queue first."""

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore

pytestmark = pytest.mark.slow

MONTH = 28 * 86_400


@pytest.fixture
def deploy(empty_engine, clock):
    """Return a function that creates a version of the application with these queues, and returns its task."""

    def deploy(*queues):
        metadata = MetaData()
        tasks = qstore.Tasks(metadata, queues=queues, clock=clock if empty_engine.name == "sqlite" else None)

        @tasks.task(name="invoice", queue="default", retry_delay=60)
        def invoice(text: str = "") -> None:
            raise ConnectionError(text)

        metadata.create_all(empty_engine)
        return invoice

    return deploy


@pytest.mark.parametrize("period", [None, MONTH])
@pytest.mark.parametrize("unique", ["ada", "long" * 150], ids=["short", "hashed"])
def test_a_stored_key_skips_the_send(deploy, empty_engine, period, unique):
    first = deploy("default").options(unique=unique, unique_for=period).send(empty_engine)
    new = deploy("urgent", "reports", "default").options(unique=unique, unique_for=period)
    for _ in range(2):
        skipped = new.send(empty_engine)
        assert not skipped.is_new
        assert skipped.ref == first.ref


@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_a_period_ends_on_time_and_old_senders_see_the_next_one(deploy, empty_engine, clock):
    old = deploy("default").options(unique="ada", unique_for=MONTH)
    new = deploy("urgent", "default").options(unique="ada", unique_for=MONTH)
    old.send(empty_engine)
    clock.advance(MONTH - 1)
    assert not new.send(empty_engine).is_new
    clock.advance(2)
    assert new.send(empty_engine).is_new
    assert not old.send(empty_engine).is_new


def test_a_waiting_call_is_replaced(deploy, empty_engine):
    deploy("default").options(unique="ada", replace=True).send(empty_engine, "old")
    new = deploy("urgent", "default")
    for text in ("newer", "newest"):
        new.options(unique="ada", replace=True).send(empty_engine, text)
    assert [call.arguments for call in new.tasks.find(empty_engine)] == [{"text": "newest"}]


@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_a_call_that_waits_for_its_retry_is_superseded(deploy, empty_engine, clock):
    old = deploy("default")
    failed = old.options(unique="ada", replace=True).send(empty_engine, "old")
    old.tasks.worker(sessionmaker(empty_engine)).drain()
    new = deploy("urgent", "default")
    new.options(unique="ada", replace=True, delay=MONTH).send(empty_engine, "new")
    clock.advance(600)
    old.tasks.worker(sessionmaker(empty_engine)).drain()
    assert new.tasks.status(empty_engine, failed.ref).state == "cancelled"
