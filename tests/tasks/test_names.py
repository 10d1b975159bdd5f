"""The names of tasks and schedules, and the options that all tasks share."""

from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore import InvalidInput, Tasks
from tests.support.application import Application, new_base, no_statements

pytestmark = pytest.mark.slow


@no_statements
def test_a_task_is_found_by_its_name(app: Application) -> None:
    record = app.recorder(former_names=["old"])
    assert app.tasks["record"] is app.tasks["old"] is record
    assert ("record" in app.tasks, "other" in app.tasks, list(app.tasks)) == (True, False, ["record"])
    with pytest.raises(KeyError, match="Did you mean 'record'"):
        app.tasks["records"]


def test_a_task_receives_the_messages_of_its_former_names(each_app: Application) -> None:
    app = each_app

    @app.task(former_names=["old"], max_attempts=1)
    def new(value: int) -> None:
        app.calls.append(1 / value)

    for value in (1, 0):
        app.put("default", kind="old", data={"value": value})
    assert [each.name for each in app.tasks.sent(app.engine)] == ["new", "new"]
    app.drain()
    assert (app.calls, len(app.reasons())) == ([1], 1)


@no_statements
def test_a_name_belongs_to_one_task(app: Application) -> None:
    app.recorder(former_names=["old"])
    wrong: list[dict[str, Any]] = [{"name": "old"}, *({"former_names": each} for each in (["old"], ["record"], "a"))]
    for options in wrong:
        with pytest.raises(InvalidInput, match="name"):
            app.writer(**options)


def test_an_own_option_wins_over_the_defaults() -> None:
    defaults = {"context": True, "max_attempts": 4, "atomic": False, "queue": "b"}
    tasks = Tasks(new_base(), queues=["a", "b"], defaults=defaults)
    plain = tasks.task(name="plain")(lambda request: None)
    own = tasks.task(name="own", context=False, max_attempts=None, atomic=True, queue="a")(lambda: None)
    assert [(each.parameters.takes_context, each.queue, each.message_options) for each in (plain, own)] == [
        (True, "b", {"max_attempts": 4, "atomic": False}),
        (False, "a", {"max_attempts": None, "atomic": True}),
    ]


def test_wrong_defaults_are_refused() -> None:
    base = new_base()
    unshared = ("name", "former_names", "group", "cron", "every", "timezone", "colour")
    for name in (*unshared, "queue", "atomic", "context", "max_attempts"):
        with pytest.raises(InvalidInput, match=name):
            Tasks(base, defaults={name: "a"})
    Tasks(base)  # no refused one has taken the queue


@no_statements
def test_the_same_schedule_again_changes_nothing(app: Application) -> None:
    record = app.recorder()
    for _ in range(2):
        app.tasks.schedule(record, cron="@daily", timezone="Europe/Berlin", arguments={"value": 1})
    assert list(app.tasks.schedules.registered) == ["record"]
    with pytest.raises(InvalidInput, match="already"):
        app.tasks.schedule(record, cron="@daily", timezone="Europe/Berlin", arguments={"value": 2})


@no_statements
def test_the_nicknames_of_cron(app: Application) -> None:
    following = {
        "@hourly": "2030-03-13T11",
        "@daily": "2030-03-14T00",
        "@weekly": "2030-03-17T00",
        "@monthly": "2030-04-01T00",
        "@yearly": "2031-01-01T00",
    }
    for cron, expected in following.items():
        app.recorder(name=cron, cron=cron)
        _, tick = app.tasks.schedules.registered[cron].timetable.around(datetime(2030, 3, 13, 10, 30, tzinfo=UTC))
        assert tick.isoformat() == f"{expected}:00:00+00:00"


@pytest.mark.parametrize("queue", ["default", "orders"])
def test_a_filter_for_a_task_includes_its_former_names(each_database: Application, queue: str) -> None:
    app, new = each_database, each_database.next_release()
    old = app.task(name="old", queue=queue, max_attempts=1)(lambda value: 1 / value)
    for value in (1, 0):
        old.send(app.engine, value)
    app.drain()
    old.send(app.engine, 2)
    record = new.recorder(queue=queue, former_names=["older", "old"])
    record.send(new.engine, 3)
    new.writer(queue=queue).send(new.engine, "other")

    found = [[each.task for each in new.tasks.find(new.engine, task=task)] for task in (record, "record", "old")]
    assert found == [["record", "old", "old", "old"]] * 2 + [["old"] * 3]
    assert (new.tasks.retry_all(new.engine, task=record), new.tasks.cancel_all(new.engine, task=record)) == (1, 3)


def test_a_task_without_a_group_keeps_its_order_after_a_renaming(each_app: Application) -> None:
    app, new = each_app, each_app.next_release()
    old, record = app.recorder(name="old", queue="orders"), new.recorder(queue="orders", former_names=["old"])
    for value, task in enumerate([old, old, old, record, record, old, record]):
        task.send(app.engine, value)
    new.drain(max_attempts=1)
    assert new.calls == list(range(7))


def test_a_call_of_a_former_name_cannot_wait_for_a_later_call_of_its_task(each_database: Application) -> None:
    app, new = each_database, each_database.next_release()
    app.task(name="old", queue="orders")(lambda left: None).send(app.engine, 1)

    @new.task(queue="orders", former_names=["old"], atomic=False)
    def count(session: Session, left: int) -> None:
        if left:
            qstore.steps.wait_for("done", qstore.steps.run("next", count.send, session, left - 1))

    new.drain()
    assert (["would never end" in each for each in new.reasons("orders")], new.waiting("orders")) == ([True], [])
