"""Unless a task has chosen `atomic`, its commit is its last write, and its error does not undo that commit."""

import sys
import threading
from contextlib import contextmanager, suppress
from itertools import count

import pytest
from sqlalchemy import delete, event, insert, select, text, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

import qstore
from qstore.queues.reasons import COMMITS_LOST, COMMITS_STORED, LONGEST_REASON
from tests.support.application import BOTH_KINDS, Note, message, new_base, notes_in, only_sqlite, refusing
from tests.support.conditions import wait_until
from tests.support.database_errors import fail
from tests.support.workflows import state_of
from tests.tasks.kinds import mysql_in_ci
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
    """Register a task whose first run calls `work`, and by default fails then."""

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


def after_drain(app, task, expected=OSError, **options):
    """Return the error of `tasks.drain`, the state of the call, and the notes. The test then rolls back."""
    found = {}

    def test(session, drain):
        call = task.send(session)
        with pytest.raises(expected) as raised:
            drain(**options)
        found.update(error=raised.value, state=app.tasks.status(session, call).state, notes=notes_in(session))

    in_test(app, test)
    app.calls.clear()
    return found


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("work", [commit, begin_block])
def test_an_error_stores_the_commits_and_nothing_after_them(each_app, work, queue):
    app = each_app
    record = app.recorder(queue="reports")

    def send_and_fail(session):
        record.send(session, "committed")
        record.send_on_commit(session, "committed later")
        session.commit()
        record.send(session, "uncommitted")
        record.send_on_commit(session, "never written")
        app.tasks.localkv(session).put("uncommitted", b"")
        raise OSError("refused")

    mail = define(app, work, then=send_and_fail, queue=queue)

    def test(session, drain):
        call = mail.send(session)
        with pytest.raises(OSError, match="refused") as raised:
            drain()
        assert raised.value.__notes__ == [COMMITS_STORED]
        assert app.tasks.status(session, call).state == "dead"
        assert app.tasks.status(session, call).error == f"OSError: refused. {COMMITS_STORED}"
        assert notes_in(session) == ["mailed"]
        assert [sent.arguments["value"] for sent in app.tasks.sent(session)] == ["committed", "committed later"]
        assert app.tasks.localkv(session).get("uncommitted") is None

    in_test(app, test)
    app.calls.clear()
    events = []

    assert state_after_worker(app, mail, on_event=events.append) == "dead"

    assert app.reasons(queue) == [f"OSError: refused. {COMMITS_STORED}"]
    assert app.notes() == ["mailed"]
    assert sorted(app.calls) == ["committed", "committed later", "run"]
    assert app.tasks.localkv(app.engine).get("uncommitted") is None
    [dead_lettered] = [event for event in events if event.name == "dead-lettered"]
    assert isinstance(dead_lettered.error, OSError)


def add(session):
    session.add(Note(text="late"))


def change(session):
    session.scalars(select(Note)).one().text = "late"


def add_and_commit(session):
    add(session)
    session.commit()


def add_and_close(session):
    add(session)
    session.close()


def add_in_savepoint(session):
    with session.begin_nested():
        add(session)


def add_despite_errors(session):
    with suppress(Exception):
        add_and_commit(session)
    raise AssertionError("the task has gone on")


def add_despite_everything(session):
    with suppress(BaseException):
        add_and_commit(session)
    session.rollback()


def executing(statement):
    return pytest.param(lambda session: session.execute(statement), id=str(statement).split()[0])


LATE_WRITES = [
    *(add, change, add_and_commit, add_and_close, add_in_savepoint, add_despite_errors, add_despite_everything),
    executing(insert(Note).values(text="late")),
    executing(update(Note).values(text="late")),
    executing(delete(Note.__table__)),  # type: ignore[arg-type]  # it is a Table
    executing(text("/* text */ update notes set text = 'late'")),
]


@mysql_in_ci("each_app")
@pytest.mark.parametrize("write", LATE_WRITES)
def test_a_write_after_the_commit_ends_the_task_and_the_reason_names_both_choices(each_app, write):
    app = each_app
    mail = define(app, then=write)
    drained = after_drain(app, mail, qstore.QstoreError)
    assert drained["state"] == "dead"
    assert drained["notes"] == ["mailed"]

    assert state_after_worker(app, mail) == "dead"

    [reason] = app.reasons()
    assert reason == str(drained["error"])
    assert "has changed rows after it" in reason
    assert "atomic=False" in reason
    assert "atomic=True" in reason
    assert app.notes() == ["mailed"]
    assert app.calls == ["run"]


@mysql_in_ci("app")
def test_reads_and_operations_of_qstore_can_follow_the_commit(app):
    record = app.recorder()

    def go_on(session):
        note = session.scalars(select(Note).with_for_update()).one()
        note.text = "mailed"  # no change
        session.execute(text("WITH mailed AS (SELECT id FROM notes) SELECT * FROM mailed"))
        app.tasks.cancel(session, record.send(session, "cancelled"))
        record.options(unique="one").send(session, "sent")
        session.commit()
        app.tasks.localkv(session).increment("mails")
        app.tasks.localkv(session).topic("mails", str).publish("sent")
        app.tasks.signal(session, "mailed")

    mail = define(app, then=go_on)
    with app.sessions() as session:
        mail.send(session)
        assert app.tasks.drain(session) == 2
        add(session)  # the test itself can write
        session.flush()
    app.calls.clear()
    assert state_after_worker(app, mail) == "succeeded"
    assert app.calls == ["run", "sent"]


def test_a_listener_can_write_at_the_commit_of_the_worker(app):
    @event.listens_for(app.sessions, "before_commit")
    def audit_commit(session):
        session.add(Note(text=f"audit {len(notes_in(session))}"))

    assert state_after_worker(app, define(app)) == "dead"
    assert app.reasons()[0].endswith(COMMITS_STORED)
    assert app.notes() == ["mailed", "audit 1", "audit 2"]


def test_a_listener_can_write_when_the_task_closes_its_session_after_the_commit(app):
    numbers = count()
    event.listen(app.sessions, "before_commit", lambda session: session.add(Note(text=f"audit {next(numbers)}")))

    @app.task()
    def mail(session: Session) -> None:
        with session:
            commit(session)
            notes_in(session)

    call = mail.send(app.engine)
    app.drain()

    assert state_of(app, call) == "succeeded"


def test_a_commit_of_only_a_deferred_send_counts(app):
    record = app.recorder()

    def commit_send(session):
        record.send_on_commit(session, "sent")
        session.commit()

    mail = define(app, commit_send)
    assert after_drain(app, mail)["state"] == "dead"
    assert state_after_worker(app, mail) == "dead"
    assert app.calls == ["run", "sent"]


@pytest.mark.parametrize("work", [flush, savepoint, close, commit_after_rollback, commit_of_read])
def test_a_task_that_has_committed_no_write_can_write_and_is_retried(app, work):
    def write_and_fail(session):
        add(session)
        session.flush()
        raise OSError("refused")

    mail = define(app, work, then=write_and_fail)
    assert after_drain(app, mail)["state"] == "queued"
    assert state_after_worker(app, mail) == "succeeded"
    assert app.notes() == []


def write_again_and_fail(session):
    add_and_commit(session)
    raise OSError("refused")


@only_sqlite
@pytest.mark.parametrize(
    ("choice", "notes"), [({"atomic": True}, []), ({"max_attempts": None}, []), ({"atomic": False}, ["mailed", "late"])]
)
def test_a_choice_of_the_task_allows_further_writes_and_the_retry(app, choice, notes):
    mail = define(app, then=write_again_and_fail, **choice)
    drained = after_drain(app, mail)
    assert drained["state"] == "queued"
    assert drained["notes"] == notes
    assert state_after_worker(app, mail) == "succeeded"
    assert app.notes() == notes


@only_sqlite
@pytest.mark.parametrize("choice", [{"atomic": True}, {"max_attempts": None}], ids=str)
def test_a_choice_of_the_worker_allows_the_retry(app, choice):
    assert state_after_worker(app, define(app, then=write_again_and_fail), **choice) == "succeeded"


@only_sqlite
def test_a_choice_in_the_defaults_allows_the_retry(app):
    app.tasks = qstore.Tasks(new_base(), defaults={"atomic": True})
    assert state_after_worker(app, define(app)) == "succeeded"


@only_sqlite
@pytest.mark.parametrize(
    ("then", "options", "beginning"),
    [
        (raising(TimeoutError()), {}, "TimeoutError"),
        (raising(OSError()), {"retry_on": OSError}, "OSError"),
        (raising(qstore.Reject("no address")), {}, "no address. "),
        (raising(qstore.Retry()), {}, "qstore"),
        (raising(qstore.Retry(count=False)), {}, "qstore"),
        (raising(ExceptionGroup("mails", [qstore.Retry(), OSError()])), {}, "qstore"),
        (raising(OSError("long " * 1000)), {}, "OSError: long"),
        (lambda _: sys.exit(1), {}, "SystemExit"),
    ],
)
def test_no_error_and_no_other_option_repeats_a_commit(app, then, options, beginning):
    assert state_after_worker(app, define(app, then=then, **options)) == "dead"
    [reason] = app.reasons()
    assert reason.startswith(beginning)
    assert reason.endswith(COMMITS_STORED)
    assert len(reason) <= LONGEST_REASON
    assert app.notes() == ["mailed"]


@mysql_in_ci("app")
def test_a_failed_statement_after_the_commit_does_not_undo_it(app):
    mail = define(app, then=lambda session: session.execute(text("SELECT missing FROM notes")))
    assert after_drain(app, mail, SQLAlchemyError)["notes"] == ["mailed"]
    assert state_after_worker(app, mail) == "dead"
    assert app.notes() == ["mailed"]


@mysql_in_ci("app")
@pytest.mark.parametrize("then", [refuse_address, lambda _: None], ids=["error", "success"])
def test_the_reason_says_if_the_commits_could_not_be_stored(app, then):
    record = app.recorder(queue="reports")

    def commit_with_send(session):
        record.send_on_commit(session)
        commit(session)

    mail = define(app, commit_with_send, then)
    with refusing(app.engine, "INSERT", app.tasks.stores.queue("reports").Message.__table__):
        assert state_after_worker(app, mail) == "dead"
    assert app.reasons()[0].endswith(COMMITS_LOST)
    assert app.notes() == []


def test_a_cancelled_call_stores_no_commit(on_server):
    app = on_server

    def cancel_and_fail(_session):
        cancelling = threading.Thread(target=app.tasks.cancel, args=(app.engine, message().ref))
        cancelling.start()
        cancelling.join()
        raise OSError("refused")

    assert state_after_worker(app, define(app, then=cancel_and_fail)) == "cancelled"
    assert app.notes() == []


@only_sqlite
def test_a_shutdown_does_not_stop_a_task_that_has_committed(app):
    def stop_worker(_session):
        worker.stop()
        wait_until(lambda: message().should_stop)

    def commit_and_go_on(session):
        commit(session)
        message().raise_if_stopped()

    call = define(app, stop_worker, then=commit_and_go_on).send(app.engine)
    worker = app.tasks.worker(app.sessions)
    worker.drain()
    assert state_of(app, call) == "succeeded"
    assert app.notes() == ["mailed"]


@only_sqlite
def test_a_commit_during_an_interruption_is_not_stored(app):
    def stop_and_commit(session):
        worker.stop()
        wait_until(lambda: message().should_stop)
        try:
            message().raise_if_stopped()
        finally:
            commit(session)

    call = define(app, stop_and_commit).send(app.engine)
    worker = app.tasks.worker(app.sessions)
    worker.drain()
    assert state_of(app, call) == "queued"
    assert app.notes() == []


def test_a_handler_follows_the_same_rule(app):
    def handle(session, _message):
        commit(session)
        add(session)

    queue = app.tasks.stores.localqueue(app.engine, name="reports")
    queue.send("mail")
    qstore.Worker(queue, handle, session=app.sessions).drain()
    assert app.reasons("reports")[0].endswith(COMMITS_STORED)
    assert app.notes() == ["mailed"]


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
    assert app.notes() == []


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
    assert app.notes() == []


@contextmanager
def audit(_message):
    session = qstore.current_session()
    for number in (1, 2):
        session.add(Note(text=f"audit {number}"))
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

    assert after_drain(app, mail, **options)["state"] == ("dead" if state == "dead" else "queued")
    assert state_after_worker(app, mail, **options) == state


@only_sqlite
def test_middleware_sees_the_error_and_cannot_repeat_the_commit(app):
    failures = []

    class Retrying(qstore.Middleware):
        @contextmanager
        def around_run(self, message):
            try:
                yield
            except OSError as error:
                raise qstore.Retry from error

        def on_failure(self, message, error, *, is_dead):
            failures.append((type(error), is_dead))

    app.tasks.middleware = (Retrying(),)
    assert state_after_worker(app, define(app)) == "dead"
    assert failures == [(OSError, True)]
    assert app.notes() == ["mailed"]
