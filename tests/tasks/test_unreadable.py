"""`tasks.unreadable` compares the code of the next release with the stored calls."""

import asyncio
import re
from datetime import UTC, datetime
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel
from sqlalchemy import MetaData, event
from sqlalchemy.orm import Session

import qstore
from qstore import Unreadable, steps
from qstore.calls import scanning
from tests.support.application import BOTH_KINDS, no_statements
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)


def unreadable(app, tasks=None, **options):
    tasks = app.tasks if tasks is None else tasks

    async def run():
        async with app.async_engine() as engine:
            return await tasks.unreadable(engine, **options)

    return asyncio.run(run()) if app.is_async else tasks.unreadable(app.engine, **options)


def examples(app, tasks=None, **options):
    return [entry.examples for entry in unreadable(app, tasks, **options)]


def with_record(tasks):
    tasks.task(name="record")(lambda value=None: None)
    return tasks


@mysql_in_ci("each_app")
@each_kind
def test_a_renamed_parameter_is_found_with_the_message_of_the_worker(each_app, queue, monkeypatch, caplog):
    monkeypatch.setattr(scanning, "PAGE", 3)
    record = each_app.recorder(queue=queue)
    refs = [record.send(each_app.engine, number).ref for number in range(7)]
    record.send(each_app.engine)
    assert unreadable(each_app) == []
    new = each_app.next_release()
    new.task(name="record", queue=queue)(lambda amount=0: None)
    problem = "arguments: expected the arguments of <lambda>(amount), found the unknown argument 'value'"
    assert unreadable(new) == [Unreadable("record", queue, "call", problem, 7, refs[:5])]
    new.drain()
    assert problem in caplog.text


@mysql_in_ci("each_app")
@each_kind
def test_the_calls_and_schedules_of_a_removed_task_are_found_until_it_is_a_former_name(each_app, queue):
    old = each_app
    remind = old.task(name="remind", queue=queue, max_attempts=1)(lambda: 1 / 0)
    dead = remind.send(old.engine)
    old.drain()
    waiting = remind.send(old.engine)
    remind.schedule(old.engine, "ada", cron="@daily")
    remind.pause_schedule(old.engine, "ada")
    new = old.next_release()
    problem = "kind: this process knows no task 'remind'. Import its module"
    assert unreadable(new) == [
        Unreadable("remind", queue, "call", problem, 1, [waiting.ref]),
        Unreadable("remind", queue, "dead", problem, 1, [dead.ref]),
        Unreadable("remind", queue, "schedule", problem, 1, ["ada"]),
    ]
    assert unreadable(new, queues=["reports"]) == []
    new.recorder(former_names=["remind"])
    assert unreadable(new) == []


@mysql_in_ci("each_app")
@pytest.mark.parametrize(("queue", "option"), [("default", " queues="), ("orders", " ordered_queues=")])
def test_calls_in_a_queue_that_has_changed_its_kind_are_found(each_app, queue, option):
    call = each_app.recorder(queue=queue).send(each_app.engine)
    each_app.put(queue, kind="of another application")
    swapped = with_record(qstore.Tasks(MetaData(), queues=["reports", "orders"], ordered_queues=["default"]))
    [entry] = unreadable(each_app, swapped)
    assert entry.examples == [call.ref]
    assert option in entry.problem
    assert "Do not cancel" in entry.problem
    assert unreadable(each_app, swapped, queues=["reports"]) == [entry]


def test_the_queues_and_schedules_of_another_tasks_object_are_left_to_it(app):
    call = app.recorder(queue="reports").send(app.engine)
    app.recorder(name="moved").schedule(app.engine, "ada", every=60)
    metadata = MetaData()
    first = with_record(qstore.Tasks(metadata))
    assert examples(app, first) == [[call.ref], ["ada"]]
    qstore.Tasks(metadata, queues=["reports"]).task(name="moved")(lambda: None)
    assert examples(app, first) == []


def test_each_argument_has_an_entry_whatever_its_validator_raises(app):
    class Address(BaseModel):
        city: str

    Known = Annotated[str, AfterValidator({"known": "known"}.__getitem__)]  # noqa: N806  it is a type

    @app.task()
    def ship(to: Address | None = None, carrier: Known = "known", depot: Known = "known") -> None: ...

    wrong_values = {"to": [{}, {"city": 1}], "carrier": "ab", "depot": "ab", "note": "ab", "gift": "ab"}
    for name, values in wrong_values.items():
        for value in values:
            app.put("default", kind="ship", data={name: value})
    entries = unreadable(app)
    assert [entry.count for entry in entries] == [2] * len(wrong_values)
    assert [entry.problem for entry in entries[:2]] == ["to: city: Field required", "KeyError: 'a'"]


def test_a_call_past_its_deadline_is_skipped_unless_it_has_begun_its_steps(app):
    @app.task(atomic=False, expires=60)
    def trial(session: Session) -> None:
        steps.sleep("a month", 30 * 86400)

    sleeping = trial.send(app.engine)
    app.drain()
    app.clock.advance(61)
    trial.options(expires=datetime.fromtimestamp(1, UTC)).send(app.engine)
    in_time = trial.options(delay=20 * 86400, expires=datetime(2999, 1, 1, tzinfo=UTC)).send(app.engine)
    assert examples(app.next_release()) == [[sleeping.ref, in_time.ref]]


def test_messages_that_are_no_calls_are_skipped(app, monkeypatch):
    monkeypatch.setattr(scanning, "PAGE", 1)
    app.put("orders", cancelled=True)
    app.queue("default").send('{"kind": "text"}')
    call = app.recorder().send(app.engine)
    assert examples(app.next_release()) == [[call.ref]]


def test_schedules_whose_ticks_would_fail_are_found(app):
    record = app.recorder()
    for key, value in {"fits": "a", "number": 1, "large": "a" * 2000}.items():
        record.schedule(app.engine, key, every=60, arguments={"value": value})
    app.tasks.localkv(app.engine).put("qstore:scheduled:unknown:damaged", b"{")
    smaller = qstore.Tasks(MetaData(), max_payload=1024)

    @smaller.task(name="record")
    def record_text(value: str) -> None: ...

    assert examples(app, smaller) == [["large"], ["number"], ["damaged"]]


def test_the_check_does_not_wait_for_an_open_transaction_and_only_reads(app):
    record = app.recorder()
    call = record.send(app.engine)
    record.schedule(app.engine, "ada", every=60)
    new = app.next_release()
    statements = []
    with app.sessions() as session:
        app.tasks.cancel(session, call)
        record.unschedule(session, "ada")
        assert new.tasks.unreadable(session) == []
        event.listen(app.engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        assert examples(new) == [[call.ref], ["ada"]]
        assert not re.search("INSERT|UPDATE|DELETE|SHARE|IMMEDIATE", " ".join(statements))


def test_further_pages_compile_no_statements(app, monkeypatch):
    monkeypatch.setattr(scanning, "PAGE", 1)
    app.recorder().send_many(app.engine, [{}] * 50)
    compiled = {}
    app.tasks.unreadable(app.engine.execution_options(compiled_cache=compiled))
    assert 0 < len(compiled) < 50


def test_a_database_without_the_tables_is_refused(empty_engine):
    with pytest.raises(qstore.FormatError, match="right database"):
        qstore.Tasks(MetaData()).unreadable(empty_engine)


def test_the_first_tasks_of_a_mount_need_no_tables_yet(empty_engine):
    metadata = MetaData()
    qstore.mount(metadata, stores=["localqueue"])
    metadata.create_all(empty_engine)
    assert qstore.Tasks(metadata).unreadable(empty_engine) == []


@no_statements
def test_an_unknown_queue_is_refused(app):
    with pytest.raises(qstore.InvalidInput, match="queues"):
        app.tasks.unreadable(app.engine, queues=["mails"])
