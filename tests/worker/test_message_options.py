"""`options_for` gives a message its own attempts, delay and timeout."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session

from qstore import InvalidInput, Retry, StoreBusy, WorkerEvent
from tests.support.conditions import PATIENCE
from tests.support.shop import Shop, also_on_server, id_of, shop_on

pytestmark = pytest.mark.slow


@pytest.fixture(params=also_on_server("open_engine"))
def one_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    with shop_on(request.param, tmp_path, "localqueue") as shop:
        yield shop


def at_once(_attempt: int) -> float:
    return 0


def fail(_message: Any) -> None:
    raise KeyError("no such order")


def test_attempts_and_delay_replace_those_of_the_worker_also_for_the_commit(file_shop: Shop) -> None:
    def fail_in_commit(session: Session, _message: Any) -> None:
        event.listen(session, "before_commit", fail)

    def options_for(message: Any) -> Any:
        asked.append(id_of(message))
        return {"max_attempts": limits[id_of(message)], "retry_delay": at_once} if id_of(message) in limits else {}

    asked: list[int] = []
    fewer, more, usual = file_shop.send("a", "b", "c")
    limits = {fewer: 1, more: 3}
    worker = file_shop.worker(fail_in_commit, max_attempts=2, retry_delay=lambda _: 3600, options_for=options_for)
    assert worker.drain() == 2
    assert [attempts for attempts, _ in file_shop.dead_letters()] == [1, 3]
    assert (asked.count(more), asked.count(usual), file_shop.waiting()) == (3, 1, 1)


def test_only_the_errors_of_retry_on_and_those_of_the_worker_are_retried(one_shop: Shop) -> None:
    retried = [ConnectionResetError(), Retry(), TimeoutError(), StoreBusy("locked")]
    retried.append(ExceptionGroup("all", [ConnectionError(), Retry()]))
    final = [KeyError(), ExceptionGroup("one", [ConnectionError(), KeyError()])]
    errors = dict(zip(one_shop.send(*"abcdefg"), retried + final, strict=True))

    def raise_error(message: Any) -> None:
        raise errors[message.id]

    events: list[WorkerEvent] = []
    options = {"retry_on": (ConnectionError, EOFError), "retry_delay": lambda _: 3600}
    one_shop.worker(raise_error, in_session=False, options_for=lambda _: options, on_event=events.append).drain()
    assert [each.error for each in events if each.name == "failed"] == retried
    assert [each.error for each in events if each.name == "dead-lettered"] == final


def test_timeout_of_a_message_ends_its_attempt_which_is_retried(file_shop: Shop) -> None:
    timed_out = threading.Event()

    def hang(_message: Any) -> None:
        timed_out.wait(PATIENCE)

    def note(event: WorkerEvent) -> None:
        if event.name != "started":
            worker.stop()
            errors.append(str(event.error))
            timed_out.set()

    errors: list[str] = []
    file_shop.send("a")
    options = {"timeout": 0.01, "retry_on": KeyError}
    worker = file_shop.worker(hang, in_session=False, concurrency=2, options_for=lambda _: options, on_event=note)
    worker.run()
    assert errors == ["the handler ran longer than its timeout of 0.01 s"]
    assert file_shop.dead_letters() == []


@pytest.mark.parametrize(("own", "of_worker", "is_handled"), [(1, 12, False), (None, 1, True)])
def test_expired_lease_counts_against_the_attempts_of_the_message(
    one_shop: Shop, own: int | None, of_worker: int, is_handled: bool
) -> None:
    handled: list[Any] = []
    one_shop.send("a")
    one_shop.lose(1)
    options = {"max_attempts": own}
    one_shop.worker(handled.append, in_session=False, max_attempts=of_worker, options_for=lambda _: options).drain()
    assert (len(handled), len(one_shop.dead_letters())) == (is_handled, not is_handled)


def test_last_attempts_do_not_wait_in_a_batch(one_shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    leased: list[int] = []
    one_shop.send(*"abcd")
    one_shop.worker(
        lambda _: leased.append(one_shop.leased()), in_session=False, options_for=lambda _: {"max_attempts": 1}
    ).drain()
    assert leased == [1, 1, 1, 1]


@pytest.mark.parametrize(
    ("options_for", "reason"),
    [
        (fail, "no such order"),
        (lambda _: None, "a dict as its result"),
        (lambda _: {"max_attempts": 5, "timeout": 0}, "timeout"),
        (lambda _: {"attempts": 5}, "a message has no such option"),
        (lambda _: {"retry_on": [KeyError]}, "a class of exceptions"),
    ],
)
def test_settings_of_the_worker_apply_if_options_for_fails(
    one_shop: Shop, caplog: pytest.LogCaptureFixture, options_for: Any, reason: str
) -> None:
    one_shop.send("a")
    assert one_shop.worker(fail, in_session=False, max_attempts=1, options_for=options_for).drain() == 1
    assert "options_for failed" in caplog.messages[0]
    assert reason in caplog.messages[0]


@pytest.mark.parametrize("one_shop", ["open_engine"], indirect=True)
def test_options_for_must_be_a_sync_function(one_shop: Shop) -> None:
    async def options_for(_message: Any) -> None: ...

    for wrong in ({"timeout": 1}, options_for):
        with pytest.raises(InvalidInput, match="options_for"):
            one_shop.worker(print, options_for=wrong)
