"""With `replace=True`, older arguments never start after newer ones, however the older call comes back."""

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.calls.causes import Cause
from qstore.tasks.running.admission import Admission
from tests.support.application import BOTH_KINDS, message
from tests.support.conditions import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
]


def edit(app, task, title, **options):
    return task.options(unique="page", replace=True, **options).send(app.engine, title)


def indexer(app, on_draft, **options):
    """Register a task that calls `on_draft` in the first run for "Draft"."""
    pending = [on_draft]

    @app.task(retry_delay=30, **options)
    def index(title: str) -> None:
        if title == "Draft" and pending:
            pending.pop()()
        app.calls.append(title)

    return index


def fail():
    raise ConnectionError


def check_gives_way(app, old, new):
    app.drain()
    app.clock.advance(100)
    app.drain()
    assert app.calls == ["Final"]
    assert app.tasks.status(app.engine, old).state == "cancelled"
    assert app.why_cancelled(old) == Cause("newer call", new.ref)
    assert not app.rows_of_waiting().keys() - {"starts"}


@pytest.mark.parametrize("new_queue", BOTH_KINDS)
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_after_a_retry(each_app, queue, new_queue):
    app, index = each_app, indexer(each_app, fail)
    old = edit(app, index, "Draft", queue=queue)
    app.drain()
    check_gives_way(app, old, edit(app, index, "Final", queue=new_queue))


def test_after_a_shutdown(app):
    started = []

    def stop():
        started.append(True)
        wait_until(lambda: message().should_stop)
        message().raise_if_stopped()

    old = edit(app, index := indexer(app, stop), "Draft")
    with app.running(concurrency=1):
        wait_until(lambda: started)
        new = edit(app, index, "Final", delay=5)
    check_gives_way(app, old, new)


def test_after_a_crash(app):
    old = edit(app, record := app.recorder(), "Draft")
    app.queue("default").receive(visibility_timeout=30)
    check_gives_way(app, old, edit(app, record, "Final"))


def test_after_a_newer_call_has_got_the_limit_first(app, monkeypatch):
    old = edit(app, record := app.recorder(limit=qstore.Limit(at_once=1)), "Draft")
    enter, new = Admission.enter, []

    def enter_late(*args):
        if not new:
            new.append(edit(app, record, "Final", queue="reports"))
            app.drain(queues=["reports"])
        return enter(*args)

    monkeypatch.setattr(Admission, "enter", enter_late)
    app.drain(queues=["default"])
    check_gives_way(app, old, *new)


@pytest.mark.parametrize("in_test", [False, True])
def test_as_a_dead_call_within_a_week(app, in_test):
    old = edit(app, index := indexer(app, fail, max_attempts=1), "Draft")
    app.drain()
    new = edit(app, index, "Final")
    app.drain()
    app.clock.advance(7 * 86400 - 1)
    assert app.tasks.retry(app.engine, old)
    if in_test:
        with app.sessions.begin() as session:
            app.tasks.drain(session)
    check_gives_way(app, old, new)


@pytest.mark.parametrize("has_step", [False, True])
def test_only_a_workflow_with_a_stored_step_goes_on(app, has_step):
    index = indexer(app, fail)

    @app.task(atomic=False, retry_delay=30, expires=3600)
    def publish(session: Session, title: str) -> None:
        if has_step:
            steps.run("check", lambda: None)
        steps.run("index", lambda: index(title))

    edit(app, publish, "Draft")
    app.drain()
    edit(app, publish, "Final")
    app.drain()
    app.clock.advance(100)
    app.drain()
    assert app.calls == ["Final"] + ["Draft"] * has_step


def test_a_send_between_the_claim_and_the_start_does_not_starve_the_call(app):
    edit(app, record := app.recorder(), "Draft")
    [claimed] = app.queue("default").receive()
    for title in ("Better", "Final"):
        edit(app, record, title, delay=5, max_delay=900)
    app.queue("default").give_back(claimed)
    app.drain()
    assert app.calls == ["Draft"]


def test_a_send_without_replace_neither_cancels_nor_is_cancelled(app):
    edit(app, index := indexer(app, fail), "Draft")
    app.drain()
    for queue in BOTH_KINDS:
        index.options(unique="page", queue=queue).send(app.engine, queue)
        app.drain()
    app.clock.advance(100)
    app.drain()
    assert app.calls == [*BOTH_KINDS, "Draft"]


@pytest.mark.parametrize("delay", [0, 30])
def test_after_the_task_was_renamed(app, delay):
    old = edit(app, indexer(app, fail), "Draft", delay=delay)
    app.drain()
    app = app.next_release()
    check_gives_way(app, old, edit(app, indexer(app, list, name="reindex", former_names=["index"]), "Final"))


def test_a_later_send_under_the_former_name_is_a_new_call(app):
    old = edit(app, index := indexer(app, list), "Draft")
    renamed = app.next_release()
    edit(renamed, indexer(renamed, list, name="reindex", former_names=["index"]), "Better")
    assert edit(app, index, "Final").ref != old.ref
    renamed.drain(concurrency=1)
    assert renamed.calls == ["Better", "Final"]


def test_old_and_new_code_send_in_turn_after_a_renaming(app):
    index, renamed = indexer(app, list), app.next_release()
    reindex = indexer(renamed, list, name="reindex", former_names=["index"])
    edit(renamed, reindex, "Draft")
    edit(app, index, "Better")
    edit(renamed, reindex, "Final")
    renamed.drain(concurrency=1)
    assert renamed.calls == ["Draft", "Final"]
