"""What a call leaves behind: its result and its arguments."""

import asyncio
import threading
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import event, insert
from sqlalchemy.orm import Session

import qstore
from tests.support.application import BOTH_KINDS, Note, message
from tests.support.conditions import wait_until

pytestmark = [
    pytest.mark.exhaustive_if(each_app="async postgresql", queue="orders"),
    pytest.mark.slow,
    pytest.mark.exhaustive_if(each_app="sqlite", queue="default"),
]


class File(BaseModel):
    name: str
    made_at: datetime


FILE = File(name="export.csv", made_at=datetime(2030, 1, 2, tzinfo=UTC))


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("atomic", [True, False])
def test_a_result_is_kept_with_the_rows_of_its_task_also_without_a_history(each_app, queue, atomic):
    @each_app.task(queue=queue, atomic=atomic, keep_result=60)
    def export(session: Session, text: str) -> File:
        session.add(Note(text=text))
        return FILE

    good, bad = export.send(each_app.engine, "a"), export.send(each_app.engine, "a")
    with pytest.raises(qstore.NotFinished, match="still queued") as raised:
        export.result(each_app.engine, good)
    assert isinstance(raised.value, TimeoutError)

    each_app.drain(history=None, max_attempts=1)

    assert export.result(each_app.engine, good) == export.result(each_app.sessions, good.ref) == FILE
    with pytest.raises(qstore.CallFailed, match="is dead") as failed:
        export.result(each_app.engine, bad)
    assert (failed.value.state, "IntegrityError" in str(failed.value.error)) == ("dead", True)
    assert each_app.stored_keys() == [f"qstore:result:{good.ref}"]
    each_app.clock.advance(61)
    with pytest.raises(qstore.NoResult):
        export.result(each_app.engine, good)


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_tasks_without_a_session_keep_their_results_in_a_batch(each_app, queue):
    @each_app.task(queue=queue, keep_result=60)
    def double(number: int) -> Any:
        return {"twice": 2 * number, "at": FILE.made_at}

    calls = double.send_many(each_app.engine, [{"number": number} for number in range(20)])
    each_app.drain(concurrency=4)

    assert [double.result(each_app.engine, each) for each in calls] == [double(number) for number in range(20)]


@pytest.mark.parametrize(("value", "reason"), [("7", "expected int"), (object(), "return"), (Note(text=""), "ORM")])
def test_a_result_that_cannot_be_stored_makes_a_dead_letter_at_once(each_app, value, reason):
    @each_app.task(keep_result=60)
    def count(session: Session) -> int:
        each_app.calls.append(1)
        session.add(Note(text="undone"))
        return value  # type: ignore[no-any-return]  # wrong on purpose

    count.send(each_app.engine)
    each_app.drain(retry_delay=0)

    [found] = each_app.reasons()
    assert "the result of count cannot be stored" in found
    assert reason in found
    assert (each_app.calls, each_app.notes()) == ([1], [])


def test_no_result_names_its_cause(app):
    record = app.recorder()
    other = app.task(name="other", keep_result=60)(lambda: 1)
    sent = record.send(app.engine)
    app.drain()

    for task, call, cause in [(record, sent, "keep_result"), (other, sent, "one of 'record'"), (other, "x", "unknown")]:
        with pytest.raises(qstore.NoResult, match=cause):
            task.result(app.engine, call)


@pytest.mark.timing
def test_result_waits_without_a_connection(each_app):
    go, looks = threading.Event(), []

    @each_app.task(keep_result=60)
    def slow() -> int:
        go.wait(60)
        return 7

    def count_look(*_):
        looks.append(1)
        if len(looks) > 5:
            go.set()

    async def wait() -> Any:
        async with each_app.async_engine() as engine:
            event.listen(engine.sync_engine, "checkin", count_look)
            with pytest.raises(qstore.NotFinished):
                await slow.result(engine, sent, timeout=0.01)
            return await slow.result(engine, sent, timeout=60)

    sent = slow.send(each_app.engine)
    with each_app.running():
        assert asyncio.run(wait()) == slow.result(each_app.engine, sent, timeout=60) == 7
    with each_app.sessions() as session, pytest.raises(qstore.InvalidInput, match="Pass the engine"):
        slow.result(session, sent, timeout=1)


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("keep", [True, False])
def test_a_finished_call_keeps_its_arguments_unless_its_task_forbids_it(each_app, queue, keep):
    record = each_app.recorder(queue=queue, keep_arguments=keep)
    calls = [record.send(each_app.engine, "secret") for _ in range(2)]
    each_app.tasks.cancel(each_app.engine, calls[0])
    assert each_app.tasks.status(each_app.engine, calls[1]).arguments == {"value": "secret"}

    each_app.drain()

    found = [each_app.tasks.status(each_app.engine, each) for each in calls]
    assert [each.state for each in found] == ["cancelled", "succeeded"]
    assert [each.arguments for each in found] == [{"value": "secret"} if keep else None] * 2


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_task_knows_its_ref_and_when_it_was_sent(each_app, queue):
    look = each_app.task(name="look", queue=queue)(lambda: each_app.calls.append(message()))
    sent = look.send(each_app.engine)
    sent_at = each_app.tasks.status(each_app.engine, sent).sent_at
    each_app.clock.advance(5)

    each_app.drain()

    [seen] = each_app.calls
    assert seen.ref == sent.ref == f"{queue}:{sent.id}"
    assert sent_at is not None
    assert seen.sent_at == sent_at == each_app.tasks.status(each_app.engine, sent).sent_at


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_others_see_the_newest_progress_while_the_call_runs(each_app, queue):
    steps = [threading.Event(), threading.Event()]

    @each_app.task(queue=queue)
    def export() -> None:
        current = message()
        for done in range(41):
            current.report_progress(done, of=200, note="invoices")
        steps[0].wait(60)
        current.report_progress(41)
        steps[1].wait(60)

    def progress():
        found = each_app.tasks.status(each_app.engine, sent).progress
        return found and (found.done, found.of, found.note)

    sent = export.send(each_app.engine)
    assert progress() is None
    with each_app.running():
        for step, expected in zip(steps, [(40, 200, "invoices"), (41, None, None)], strict=True):
            wait_until(lambda: progress() == expected)  # noqa: B023  it is called at once
            step.set()
    assert (progress(), each_app.stored_keys()) == (None, [])


@pytest.mark.parametrize("arguments", [("1",), (-1,), (1, float("nan")), (1, 2, 3)])
def test_progress_is_checked(app, arguments):
    app.task(name="report")(lambda: message().report_progress(*arguments)).send(app.engine)

    with app.sessions() as session, pytest.raises(qstore.InvalidInput):
        app.tasks.drain(session)


def test_drain_leaves_the_states_and_results_that_a_worker_would(each_database):
    app = each_database
    seven, record = app.task(name="seven", keep_result=60)(lambda: 7), app.recorder()
    with app.sessions() as session:
        calls = [seven.send(session), record.send(session, 1), record.options(expires=1).send(session, 2)]
        app.clock.advance(2)

        assert app.tasks.drain(session) == 2

        assert [app.tasks.status(session, each).state for each in calls] == ["succeeded", "succeeded", "expired"]
        assert (seven.result(session, calls[0]), app.calls) == (7, [1])


@pytest.mark.parametrize("first", ["result", "expires", "after"])
def test_a_session_can_write_after_another_writer_has_committed(app, first):
    """On SQLite, a transaction that has read cannot wait for the write lock."""
    seven = app.task(name="seven", keep_result=60)(lambda: 7)
    sent, writer = seven.send(app.engine), app.engine.connect()
    app.drain()
    with app.sessions() as session, writer:
        if first == "result":
            assert seven.result(session, sent) == 7
        writer.execute(insert(Note).values(text="other"))
        committing = threading.Timer(0.2, writer.commit)
        committing.start()
        options: Any = {"result": {}, "expires": {"expires": 60}, "after": {"after": [sent]}}[first]
        seven.options(**options).send(session)
        session.commit()
        committing.join()

    assert len(app.waiting()) == 1
