"""An atomic task that fails after a commit is retried only if the application has chosen that."""

from contextlib import contextmanager

import pytest
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

import qstore
from qstore.worker.undone_commits import NOT_RETRIED
from tests.support.application import Note, message, new_base, only_sqlite
from tests.support.conditions import wait_until
from tests.support.database_errors import fail
from tests.support.workflows import state_of
from tests.tasks.running import in_test


def commit(session):
    session.add(Note(text="mailed"))
    session.commit()


def begin_block(session):
    with session.begin():
        session.add(Note(text="mailed"))


def flush(session):
    session.add(Note(text="mailed"))
    session.flush()


def savepoint(session):
    with session.begin_nested():
        session.add(Note(text="mailed"))


def close(session):
    flush(session)
    session.close()


def commit_after_rollback(session):
    flush(session)
    session.rollback()
    session.commit()


def commit_of_read(session):
    session.get(Note, 1)
    session.commit()


def raising(error):
    def raise_error(_session):
        raise error

    return raise_error


def refuse_address(_session):
    raise OSError("refused")


def define(app, work=commit, then=refuse_address, **options):
    """Register a task whose first run fails after its `work`."""

    @app.task(retry_delay=0, **options)
    def mail(session: Session) -> None:
        app.calls.append("run")
        if len(app.calls) == 1:
            work(session)
            then(session)

    return mail


def state_after_worker(app, task, **options):
    call = task.send(app.engine)
    app.drain(**options)
    return state_of(app, call)


def notes_of_drain(app, task, **options):
    notes = []

    def test(session, drain):
        task.send(session)
        with pytest.raises(OSError, match="refused") as raised:
            drain(**options)
        notes.extend(getattr(raised.value, "__notes__", []))

    in_test(app, test)
    return notes


@pytest.mark.parametrize("work", [commit, begin_block])
def test_the_call_is_dead_at_once_and_the_reason_names_both_choices(each_app, work):
    app = each_app
    events = []

    assert state_after_worker(app, define(app, work), on_event=events.append) == "dead"

    [reason] = app.reasons()
    assert reason.startswith("OSError: refused. ")
    assert "atomic=False" in reason
    assert "atomic=True" in reason
    assert isinstance(events[-1].error, OSError)
    assert app.calls == ["run"]
    assert app.notes() == []


@pytest.mark.parametrize("work", [commit, begin_block])
def test_drain_raises_the_tasks_error_with_the_reason_as_a_note(each_app, work):
    assert notes_of_drain(each_app, define(each_app, work)) == [NOT_RETRIED]


def test_a_commit_of_only_a_deferred_send_counts(app):
    record = app.recorder()

    def commit_send(session):
        record.send_on_commit(session)
        session.commit()

    mail = define(app, commit_send)
    assert notes_of_drain(app, mail) == [NOT_RETRIED]
    app.calls.clear()
    assert state_after_worker(app, mail) == "dead"


@pytest.mark.parametrize("work", [flush, savepoint, close, commit_after_rollback, commit_of_read])
def test_a_task_that_has_committed_no_write_is_retried(app, work):
    mail = define(app, work)
    assert notes_of_drain(app, mail) == []
    app.calls.clear()
    assert state_after_worker(app, mail) == "succeeded"


@only_sqlite
@pytest.mark.parametrize(
    "choice",
    [{"atomic": True}, {"atomic": False}, {"max_attempts": None}, {"retry_on": OSError}, {"retry_on": BaseException}],
    ids=str,
)
def test_a_choice_of_the_task_allows_the_retry(app, choice):
    mail = define(app, **choice)
    assert notes_of_drain(app, mail) == []
    app.calls.clear()
    assert state_after_worker(app, mail) == "succeeded"


@only_sqlite
@pytest.mark.parametrize("choice", [{"atomic": True}, {"max_attempts": None}], ids=str)
def test_a_choice_of_the_worker_allows_the_retry(app, choice):
    assert state_after_worker(app, define(app), **choice) == "succeeded"


@only_sqlite
def test_a_choice_in_the_defaults_allows_the_retry(app):
    app.tasks = qstore.Tasks(new_base(), defaults={"atomic": True})
    assert state_after_worker(app, define(app)) == "succeeded"


@only_sqlite
@pytest.mark.parametrize(
    ("error", "options"),
    [
        (TimeoutError(), {}),
        (TimeoutError(), {"retry_on": KeyError}),
        (OSError(), {"max_attempts": 5}),
        (ExceptionGroup("mails", [qstore.Retry(), OSError()]), {}),
        (ExceptionGroup("mails", [KeyError(), TimeoutError()]), {"retry_on": KeyError}),
    ],
)
def test_other_options_are_no_choice(app, error, options):
    assert state_after_worker(app, define(app, then=raising(error), **options)) == "dead"
    assert app.reasons()[0].endswith(NOT_RETRIED)


def test_an_error_in_the_changes_for_the_workers_commit_is_the_tasks_own(app):
    mail = define(app, then=lambda session: session.add(Note(text="mailed")))
    assert state_after_worker(app, mail) == "dead"
    assert app.reasons()[0].endswith(NOT_RETRIED)


@only_sqlite
def test_a_reject_keeps_its_reason(app):
    assert state_after_worker(app, define(app, then=raising(qstore.Reject("no address")))) == "dead"
    assert app.reasons() == ["no address"]


@only_sqlite
@pytest.mark.parametrize("error", [qstore.Retry(), qstore.Retry(count=False), ExceptionGroup("", [qstore.Retry()])])
def test_a_requested_retry_takes_place(app, error):
    assert state_after_worker(app, define(app, then=raising(error))) == "succeeded"


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_outage_is_retried(app, is_wrapped):
    def meet_outage(session):
        try:
            fail(session.connection(), "read-only")
        except SQLAlchemyError as error:
            if is_wrapped:
                raise KeyError from error
            raise

    assert state_after_worker(app, define(app, then=meet_outage)) == "succeeded"


def test_a_conflict_is_retried(on_server):
    mail = define(on_server, then=lambda session: fail(session.connection(), "deadlock"))
    assert state_after_worker(on_server, mail) == "succeeded"


@only_sqlite
def test_an_attempt_that_the_worker_has_given_up_is_retried(app, time_out):
    def exceed_timeout(_session):
        time_out()
        wait_until(lambda: message().should_stop)
        raise OSError("refused")

    call = define(app, then=exceed_timeout).send(app.engine)
    with app.running():
        wait_until(lambda: state_of(app, call) == "succeeded")
    assert app.calls == ["run", "run"]


@contextmanager
def audit(_message):
    session = qstore.current_session()
    session.add(Note(text="audit"))
    session.commit()
    yield


class Audit(qstore.Middleware):
    def around_run(self, message):
        return audit(message)


@pytest.mark.parametrize("hook", ["around", "middleware"])
@pytest.mark.parametrize(("work", "state"), [(flush, "succeeded"), (commit_of_read, "succeeded"), (commit, "dead")])
def test_commits_of_around_and_middleware_do_not_count(app, hook, work, state):
    options = {"around": audit} if hook == "around" else {}
    if hook == "middleware":
        app.tasks.middleware = (Audit(),)
    mail = define(app, work)

    assert notes_of_drain(app, mail, **options) == ([NOT_RETRIED] if state == "dead" else [])
    app.calls.clear()
    assert state_after_worker(app, mail, **options) == state
