"""A finished call keeps only the size of an argument that has more than 64 KiB."""

from typing import Any

import pytest

import qstore
from tests.support.application import BOTH_KINDS, Application, only_sqlite

pytestmark = pytest.mark.slow

LARGE = "x" * 100_000
SIZE = "(100,000 bytes, not kept)"


def kept_arguments(app: Application, call: qstore.Sent) -> Any:
    status = app.tasks.status(app.engine, call)
    assert status is not None
    return status.arguments


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_each_end_of_a_call_keeps_the_size_and_the_small_arguments(app: Application, queue: str) -> None:
    @app.task(queue=queue)
    def upload(user_id: int, text: str) -> None: ...

    succeeded = upload.send(app.engine, 7, LARGE)
    cancelled = upload.send(app.engine, 7, LARGE)
    expired = upload.options(expires=10).send(app.engine, 7, LARGE)
    app.tasks.cancel(app.engine, cancelled)
    app.clock.advance(11)
    app.drain()

    found = app.tasks.find(app.engine, arguments={"user_id": 7})
    assert {call.ref: call.state for call in found} == {
        succeeded.ref: "succeeded",
        cancelled.ref: "cancelled",
        expired.ref: "expired",
    }
    assert [call.arguments for call in found] == [{"user_id": 7, "text": SIZE}] * 3


@only_sqlite
@pytest.mark.parametrize(
    ("value", "size"),
    [
        ("x" * 65_536, None),
        ("é" * 32_768, None),
        (["é" * 32_766], None),
        ("é" * 32_769, "65,538"),
        ([0] * 32_768, "65,537"),
    ],
    ids=["largest text", "largest UTF-8", "largest JSON", "larger UTF-8", "larger JSON"],
)
def test_the_size_is_counted_in_utf8(app: Application, value: Any, size: str | None) -> None:
    call = app.recorder().send(app.engine, value)
    app.drain()

    expected = value if size is None else f"({size} bytes, not kept)"
    assert kept_arguments(app, call) == {"value": expected}


@only_sqlite
def test_a_filter_does_not_take_a_large_argument_for_its_default(app: Application) -> None:
    record = app.recorder()
    record.send(app.engine, LARGE)
    with_default = record.send(app.engine)
    app.drain()

    assert [call.ref for call in app.tasks.find(app.engine, arguments={"value": None})] == [with_default.ref]


@only_sqlite
def test_a_dead_call_is_retried_with_its_whole_argument_and_a_finished_call_is_not(app: Application) -> None:
    @app.task()
    def upload(text: str) -> None:
        app.calls.append(len(text))
        if len(app.calls) == 1:
            raise qstore.Reject("not yet")

    call = upload.send(app.engine, LARGE)
    for _ in range(3):
        app.drain()
        app.tasks.retry(app.engine, call)

    assert app.calls == [len(LARGE)] * 2
    assert kept_arguments(app, call) == {"text": SIZE}
