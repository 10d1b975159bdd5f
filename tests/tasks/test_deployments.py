"""Old workers meet the messages of new senders."""

import logging
from typing import Any

import pytest
from sqlalchemy.orm import Session

import qstore
from tests.support.application import BOTH_KINDS, Application, Note

pytestmark = [
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
    pytest.mark.slow,
]


each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)
A_FEW_SECONDS = 30


@each_kind
def test_what_a_worker_cannot_read_is_postponed_without_an_attempt(
    each_app: Application, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = each_app
    app.writer(queue=queue, max_attempts=1, retry_on=KeyError)
    unreadable: list[tuple[str, Any]] = [
        ("invented", {}),
        ("write", {"text": "a", "unknown": 1}),
        ("write", {"text": ["another type"]}),
        ("write", {}),
    ]
    for kind, data in unreadable:
        caplog.clear()
        id = app.put(queue, kind=kind, data=data)
        for _ in range(2):
            assert app.drain(max_attempts=1) == 0
            app.clock.advance(A_FEW_SECONDS)
        warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
        assert [kind in warning for warning in warnings] == [True, True]
        assert [message.attempts for message in app.waiting(queue)] == [0]
        app.queue(queue).delete(id)
    assert (app.notes(), app.reasons(queue)) == ([], [])


@each_kind
def test_an_hour_after_the_first_postponement_a_message_is_a_dead_letter(each_app: Application, queue: str) -> None:
    app = each_app
    app.writer(queue=queue)
    app.put(queue, kind="write", data={"text": "a", "colour": "red"})
    app.clock.advance(86_400)  # the time in the queue does not count
    for _ in range(2):
        app.drain()
        app.clock.advance(3600 - A_FEW_SECONDS)
        app.drain()
        assert app.reasons(queue) == []
        app.clock.advance(A_FEW_SECONDS + 1)
        app.drain()
        (reason,) = app.reasons(queue)
        assert "write" in reason
        assert "colour" in reason
        app.queue(queue).redrive()  # starts the hour again


def test_each_message_has_its_own_hour(app: Application) -> None:
    app.put("default", kind="invented")
    app.drain()
    app.clock.advance(3000)
    app.put("default", kind="invented")
    app.put("reports", kind="invented")  # it has the same id as the first one
    app.drain()
    app.clock.advance(601)
    app.drain()
    assert (len(app.reasons()), len(app.waiting()), len(app.waiting("reports"))) == (1, 1, 1)


def test_a_validation_error_inside_a_task_is_an_ordinary_failure(app: Application) -> None:
    @app.task(max_attempts=1)
    def parse() -> None:
        qstore.Event.model_validate({})

    parse.send(app.engine)
    app.drain()
    assert len(app.reasons()) == 1


def test_a_deployment_loses_and_reorders_nothing(each_app: Application) -> None:
    old, new = each_app, each_app.next_release()
    options: dict[str, Any] = {"queue": "orders", "group": "customer", "max_attempts": 1}

    @old.task(name="charge", **options)
    def old_charge(session: Session, customer: str, step: int) -> None:
        session.add(Note(text=f"{customer} {step}"))

    @new.task(**options)
    def charge(session: Session, customer: str, step: int, currency: str = "") -> None:
        session.add(Note(text=f"{customer} {step}{currency}"))

    @new.task(**options)
    def refund(session: Session, customer: str, step: int) -> None:
        session.add(Note(text=f"{customer} {step} back"))

    def handled() -> dict[str, list[str]]:
        return {customer: [note[2:] for note in old.notes() if note[0] == customer] for customer in "abc"}

    for customer in "abc":
        old_charge.send(old.engine, customer, 1)
    refund.send(new.engine, "a", 2)
    charge.send(new.engine, "b", 2, currency=" EUR")
    charge.send(new.engine, "c", 2)
    for customer in "abc":
        old_charge.send(old.engine, customer, 3)
    new.writer().send(new.engine, "new mail")
    for _ in range(3):
        old.drain(concurrency=2)
        old.clock.advance(A_FEW_SECONDS)
    assert handled() == {"a": ["1"], "b": ["1"], "c": ["1", "2", "3"]}
    new.drain(concurrency=2)
    assert handled() == {"a": ["1", "2 back", "3"], "b": ["1", "2 EUR", "3"], "c": ["1", "2", "3"]}
    assert "new mail" in old.notes()
    assert (old.reasons("orders"), old.reasons(), new.tasks.sent(new.engine)) == ([], [], [])


def test_an_old_worker_does_not_apply_its_max_attempts_to_an_unknown_task(app: Application) -> None:
    app.next_release().recorder(max_attempts=5).send(app.engine)
    app.queue("default").receive(visibility_timeout=1)  # by a new worker, which crashes
    app.clock.advance(2)
    app.drain(max_attempts=1)
    assert (len(app.waiting()), app.reasons()) == (1, [])
