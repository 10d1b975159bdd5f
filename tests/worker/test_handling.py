"""What a worker does with a message, depending on how its handler ends."""

import asyncio
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select, text
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.orm import Session

from qstore import (
    AsyncTransportRepository,
    AsyncWorker,
    Event,
    Lease,
    Reject,
    Retry,
    StoreBusy,
    WorkerEvent,
)
from tests.support.marks import MYSQL
from tests.support.shop import KINDS_BUT_MYSQL, Effect, Shop, id_of
from tests.support.systems import only_unix
from tests.support.write_lock import is_free

pytestmark = pytest.mark.slow


def add_effect(session: Session, message: Any) -> None:
    session.add(Effect(message=id_of(message)))


def at_once(_attempt: int) -> float:
    return 0


def test_changes_of_the_handler_are_committed_together_with_the_ack(shop: Shop) -> None:
    sent = shop.send("a", "b", "a")
    assert shop.worker(add_effect, concurrency=2).drain() == 3
    assert shop.effects() == sent
    assert shop.waiting() == 0


def test_exception_rolls_back_and_the_message_is_tried_again(shop: Shop) -> None:
    attempts: list[int] = []

    def fail_twice(session: Session, message: Any) -> None:
        add_effect(session, message)
        session.flush()
        attempts.append(message.attempt)
        if len(attempts) < 3:
            raise ValueError("not yet")

    sent = shop.send("a")
    assert shop.worker(fail_twice, retry_delay=at_once).drain() == 1
    assert attempts == [1, 2, 3]
    assert shop.effects() == sent


@pytest.mark.parametrize("shop", [*KINDS_BUT_MYSQL, MYSQL], indirect=True)
def test_message_becomes_a_dead_letter_after_max_attempts_and_its_group_continues(shop: Shop) -> None:
    def fail(session: Session, message: Any) -> None:
        add_effect(session, message)
        if id_of(message) == sent[0]:
            raise ValueError("no such order")

    sent = shop.send("a", "a")
    assert shop.worker(fail, retry_delay=at_once, max_attempts=3).drain() == 2
    assert shop.effects() == sent[1:]
    assert shop.dead_letters() == [(3, "ValueError: no such order")]


@pytest.mark.timing
@pytest.mark.usefixtures("frequent_renewals")
def test_handler_that_reads_works_for_long_and_then_writes_succeeds_at_the_first_attempt(shop: Shop) -> None:
    attempts: list[int] = []

    def work(session: Session, message: Any) -> None:
        attempts.append(message.attempt)
        session.scalars(select(Effect)).all()
        time.sleep(0.4)
        add_effect(session, message)

    sent = shop.send("a")
    assert shop.worker(work).drain() == 1
    assert (attempts, shop.effects()) == ([1], sent)


def test_other_writers_do_not_wait_before_the_handler_uses_its_session(sqlite_shop: Shop) -> None:
    """So a handler that first sends a mail does not block the application."""
    path = Path(str(sqlite_shop.engine.url.database))
    free: list[bool] = []

    def work(session: Session, _message: Any) -> None:
        free.append(is_free(path))
        session.scalars(select(Effect)).all()
        free.append(is_free(path))

    sqlite_shop.send("a")
    assert sqlite_shop.worker(work).drain() == 1
    assert free == [True, False]


def test_without_a_session_the_message_is_acked_after_the_handler(file_shop: Shop) -> None:
    handled: list[int] = []
    sent = file_shop.send("a", "b", "a", "c")
    worker = file_shop.worker(lambda message: handled.append(id_of(message)), in_session=False, concurrency=3)
    assert worker.drain() == 4
    assert sorted(handled) == sent
    assert file_shop.waiting() == 0


def test_default_delay_grows_so_that_a_failed_message_waits(file_shop: Shop) -> None:
    def fail(_message: Any) -> None:
        raise ValueError("later")

    file_shop.send("a")
    assert file_shop.worker(fail, in_session=False).drain() == 0
    assert file_shop.waiting() == 1
    assert file_shop.leased() == 0 or file_shop.store == "localqueue"


@pytest.mark.parametrize("error", [Retry(0), Retry(), SystemExit(1), KeyboardInterrupt(), MemoryError()])
def test_every_kind_of_exception_leads_to_a_retry(file_shop: Shop, error: BaseException) -> None:
    if file_shop.awaited and isinstance(error, KeyboardInterrupt):
        pytest.skip("asyncio raises such an exception in the event loop, which ends")
    attempts: list[int] = []

    def fail_once(message: Any) -> None:
        attempts.append(message.attempt)
        if len(attempts) == 1:
            raise error

    file_shop.send("a")
    assert file_shop.worker(fail_once, in_session=False, retry_delay=at_once).drain() == 1
    assert attempts == [1, 2]


@pytest.mark.parametrize(
    ("reason", "stored"),
    [("unknown customer", "unknown customer"), ("a\0b\ud800c", "a?b?c")],
    ids=["text", "characters that no store accepts"],
)
def test_rejected_message_becomes_a_dead_letter_at_once(file_shop: Shop, reason: str, stored: str) -> None:
    def reject(_message: Any) -> None:
        raise Reject(reason)

    file_shop.send("a")
    assert file_shop.worker(reject, in_session=False).drain() == 1
    assert file_shop.dead_letters() == [(1, stored)]


def test_dead_letter_names_the_error_that_led_to_a_retry(file_shop: Shop) -> None:
    def retry_later(_message: Any) -> None:
        raise Retry(delay=60) from ConnectionError("no mail server")

    file_shop.send("a")
    assert file_shop.worker(retry_later, in_session=False, max_attempts=1).drain() == 1
    assert file_shop.dead_letters() == [(1, "ConnectionError: no mail server")]


def test_message_is_not_acked_if_the_handler_ignores_an_error_that_rolled_back_its_changes(sqlite_shop: Shop) -> None:
    """SQLite rolls back the whole transaction after some errors, such as a full disk."""
    attempts: list[int] = []

    def ignore_error(session: Session, message: Any) -> None:
        add_effect(session, message)
        session.flush()
        attempts.append(message.attempt)
        if len(attempts) == 1:
            with suppress(IntegrityError):
                session.execute(
                    text(f"INSERT OR ROLLBACK INTO {Effect.__tablename__} SELECT * FROM {Effect.__tablename__}")
                )

    sent = sqlite_shop.send("a")
    assert sqlite_shop.worker(ignore_error, retry_delay=at_once).drain() == 1
    assert (attempts, sqlite_shop.effects()) == ([1, 2], sent)


def test_without_max_attempts_the_message_is_tried_until_it_succeeds(file_shop: Shop) -> None:
    handled: list[tuple[int, int]] = []

    def fail_often(message: Any) -> None:
        handled.append((id_of(message), message.attempt))
        if id_of(message) == sent[0] and message.attempt < 20:
            raise ValueError("not yet")

    sent = file_shop.send("a", "a")
    worker = file_shop.worker(fail_often, in_session=False, retry_delay=at_once, max_attempts=None)
    assert worker.drain() == 2
    assert sorted(handled) == [*((sent[0], attempt) for attempt in range(1, 21)), (sent[1], 1)]
    if file_shop.store == "transport":
        assert handled[-1][0] == sent[1], "the order is kept"


@pytest.mark.parametrize(
    "conflict", [lambda: StoreBusy("busy"), lambda: OperationalError("", {}, _with_sqlstate("40001"))]
)
def test_handler_is_repeated_after_a_conflict_which_does_not_count_as_an_attempt(
    file_shop: Shop, conflict: Callable[[], Exception]
) -> None:
    attempts: list[int] = []

    def conflict_twice(session: Session, message: Any) -> None:
        add_effect(session, message)
        attempts.append(message.attempt)
        if len(attempts) < 3:
            raise conflict()

    sent = file_shop.send("a")
    assert file_shop.worker(conflict_twice, max_attempts=2).drain() == 1
    assert (attempts, file_shop.effects()) == ([1, 1, 1], sent)


def _with_sqlstate(state: str) -> Exception:
    error = Exception("could not serialize access")
    error.sqlstate = state  # type: ignore[attr-defined]  # as drivers do
    return error


def test_other_messages_of_the_batch_are_handled_if_one_fails(file_shop: Shop) -> None:
    def fail_for_one(session: Session, message: Any) -> None:
        if id_of(message) == sent[1]:
            raise ValueError("no")
        add_effect(session, message)

    sent = file_shop.send("a", "b", "c")
    file_shop.worker(fail_for_one, concurrency=3).drain()
    assert file_shop.effects() == [sent[0], sent[2]]


def test_handler_that_waits_for_its_own_session_gets_advice(sqlite_shop: Shop) -> None:
    """On SQLite, only the session can write from its first statement on."""

    def send_outside(session: Session, _message: Any) -> None:
        session.scalars(select(Effect)).all()
        raise StoreBusy("the write lock was not free")

    sqlite_shop.send("a")
    sqlite_shop.worker(send_outside, max_attempts=1).drain()
    [(_, reason)] = sqlite_shop.dead_letters()
    assert "repository.within(session)" in reason


def test_events_and_log_tell_what_happened(file_shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    events: list[WorkerEvent] = []

    def fail_once(message: Any) -> None:
        if message.attempt == 1:
            raise ValueError("not yet")
        if id_of(message) == sent[1]:
            raise Reject("no")

    sent = file_shop.send("a", "a")
    worker = file_shop.worker(fail_once, in_session=False, retry_delay=at_once, on_event=events.append, worker_id="w")
    assert worker.drain() == 2
    names = [(id_of(event.message), event.name) for event in events]
    assert [name for message, name in names if message == sent[0]] == ["started", "failed", "started", "succeeded"]
    assert [name for message, name in names if message == sent[1]] == ["started", "failed", "started", "dead-lettered"]
    assert all(event.duration >= 0 and event.worker_id == "w" for event in events)
    records: list[Any] = [record for record in caplog.records if record.name == "qstore.worker"]
    assert [record.levelno for record in records].count(logging.ERROR) == 1
    assert len(records) == 3
    assert {record.message_id for record in records} == set(sent)
    assert all("\n" not in record.getMessage() and record.exc_info for record in records)


@only_unix("fork")
def test_child_that_an_async_handler_forks_does_not_run_the_other_handlers(tmp_path: Path, place: str) -> None:
    """It would write to the connections of its parent."""
    processes = tmp_path / "processes"
    has_forked = False

    async def handle(lease: Lease) -> None:
        nonlocal has_forked
        if lease.group_id == "fork":
            await asyncio.sleep(0)
            if child := os.fork():
                os.waitpid(child, 0)  # noqa: ASYNC222  the child must end before another handler runs
                has_forked = True
        while not has_forked and lease.group_id != "fork":
            with processes.open("a") as file:
                file.write(f"{os.getpid()}\n")
            await asyncio.sleep(0)

    async def drain() -> int:
        async with AsyncTransportRepository.open(place) as events:
            await events.publish_many([("other", Event(kind="a")), ("fork", Event(kind="a"))])
            return await AsyncWorker(events, handle, concurrency=2).drain()

    assert asyncio.run(drain()) == 2
    assert set(processes.read_text().split()) == {str(os.getpid())}
