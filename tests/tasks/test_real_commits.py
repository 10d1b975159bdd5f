"""Unless a task has chosen `atomic`, its `commit()` commits, and a call that has committed a write is not retried."""

import sqlite3
import sys
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from itertools import count

import pytest
from sqlalchemy import create_engine, event, insert, select, text, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from qstore.calls.commit_marks import INTERRUPTED
from qstore.queues.reasons import COMMITS_STORED, LONGEST_REASON
from qstore.worker.commit_rules import IDENTITY_ENDED, NO_MARK, USED_AFTER_AROUND
from qstore.worker.session_rules import CLOSED_BY_TASK
from tests.support.application import BOTH_KINDS, Note, message, new_base, notes_in, only_sqlite, refusing
from tests.support.conditions import wait_until
from tests.support.database_errors import fail
from tests.support.workflows import state_of
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.running import in_test

pytestmark = pytest.mark.slow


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


def add_and_flush(session):
    add(session)
    session.flush()


def add_and_commit(session):
    add(session)
    session.commit()


def add_in_savepoint(session):
    with session.begin_nested():
        add(session)


def executing(statement):
    return pytest.param(lambda session: session.execute(statement), id=str(statement).split()[0])


LATE_WRITES = [
    *(add, change, add_and_commit, add_in_savepoint),
    executing(insert(Note).values(text="late")),
    executing(update(Note).values(text="late")),
    executing(text("/* text */ update notes set text = 'late'")),
]


@mysql_in_ci("each_app")
@pytest.mark.parametrize("write", LATE_WRITES)
def test_a_write_after_the_commit_is_stored_with_the_ack(each_app, write):
    app = each_app
    mail = define(app, then=write)

    def test(session, drain):
        mail.send(session)
        assert drain() == 1
        assert notes_in(session)[-1] == "late"

    in_test(app, test)
    app.calls.clear()

    assert state_after_worker(app, mail) == "succeeded"
    assert app.notes()[-1] == "late"
    assert app.calls == ["run"]


@mysql_in_ci("each_app")
@pytest.mark.parametrize(
    ("write", "notes"),
    [(add_and_commit, ["mailed", "late"]), (add_in_savepoint, ["mailed"])],
)
def test_an_error_undoes_what_has_followed_the_last_commit(each_app, write, notes):
    def write_and_fail(session):
        write(session)
        raise OSError("refused")

    mail = define(each_app, then=write_and_fail)
    assert after_drain(each_app, mail)["notes"] == notes
    assert state_after_worker(each_app, mail) == "dead"
    assert each_app.notes() == notes


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_each_commit_is_visible_at_once_and_frees_the_connection(each_app, queue):
    app = each_app
    record = app.recorder(queue="reports")
    seen = []

    @app.task(queue=queue)
    def mail(session: Session) -> None:
        for number in range(3):
            connection = session.connection()
            session.add(Note(text=f"mail {number}"))
            record.send_on_commit(session, number)
            session.commit()
            seen.append(app.notes())
            assert connection.closed

    assert state_after_worker(app, mail) == "succeeded"
    assert seen == [["mail 0"], ["mail 0", "mail 1"], ["mail 0", "mail 1", "mail 2"]]
    assert sorted(app.calls) == [0, 1, 2]


def test_the_attempt_is_the_last_from_the_first_committed_write(app):
    def commit_twice(session):
        for work in (commit_of_read, commit):
            work(session)
            seen.append(message().is_last_attempt)

    seen = []
    mail = define(app, commit_twice)
    after_drain(app, mail)
    assert seen == [False, True]
    seen.clear()
    state_after_worker(app, mail)
    assert seen == [False, True]


def test_a_commit_of_reads_frees_the_connection(app):
    def read_and_commit(session):
        connection = session.connection()
        commit_of_read(session)
        assert connection.closed

    assert state_after_worker(app, define(app, read_and_commit, then=add)) == "succeeded"
    assert app.notes() == ["late"]
    assert app.calls == ["run"]


def test_a_listener_runs_once_and_finds_the_row_and_its_lock_free(app):
    seen = []
    localkv = app.tasks.localkv(app.engine)

    def commit_under_lock(session):
        with localkv.lock("notes"):
            add(session)
        session.commit()

    call = define(app, commit_under_lock, then=lambda _: None).send(app.engine)

    @event.listens_for(app.sessions, "after_commit")
    def look(_session):
        seen.append(app.notes())
        seen.append(app.stored_keys())

    app.drain()
    assert state_of(app, call) == "succeeded"
    assert seen == [["late"], []]


def test_a_failed_commit_stores_nothing_and_the_task_can_go_on(app):
    record = app.recorder(queue="reports")

    def commit_twice(session):
        record.send_on_commit(session, "refused")
        with suppress(SQLAlchemyError):
            session.add(Note(text=None))
            session.commit()
        session.rollback()
        record.send_on_commit(session, "sent")
        commit(session)
        record.send_on_commit(session, "undone")
        session.close()

    assert state_after_worker(app, define(app, commit_twice)) == "dead"
    assert app.calls == ["run", "sent"]
    assert app.notes() == ["mailed"]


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


def test_the_write_of_a_listener_counts(app):
    mail = define(app, commit_of_read)
    call = mail.send(app.engine)
    event.listen(app.sessions, "before_commit", add)
    app.drain()
    assert state_of(app, call) == "dead"
    assert app.notes() == ["late"]


def test_a_write_in_another_database_counts(app, tmp_path):
    archive = create_engine(f"sqlite:///{tmp_path}/archive.sqlite")
    Note.metadata.create_all(archive)
    app.sessions = sessionmaker(app.engine, binds={Note: archive})
    marks = []
    event.listen(archive, "commit", lambda _: marks.append(app.waiting()[0].payload.get("committed")))

    assert state_after_worker(app, define(app)) == "dead"

    assert marks == [True]
    assert app.notes() == ["mailed"]
    archive.dispose()


def test_a_close_with_changes_in_another_database_is_refused(app, tmp_path):
    archive = create_engine(f"sqlite:///{tmp_path}/archive.sqlite")
    Note.metadata.create_all(archive)
    app.sessions = sessionmaker(app.engine, binds={Note: archive})

    assert state_after_worker(app, define(app, close)) == "dead"
    assert app.reasons() == [CLOSED_BY_TASK]
    with Session(archive) as session:
        assert notes_in(session) == []
    archive.dispose()


@mysql_in_ci("app")
def test_the_commit_of_a_second_session_counts(app, caplog):
    scoped = scoped_session(app.sessions)
    marks = []

    def commit_in_second_session(_session):
        scoped.remove()
        commit(scoped())
        marks.append(app.waiting()[0].payload.get("committed"))

    call = define(app, commit_in_second_session).send(app.engine)
    app.tasks.worker(scoped).drain()

    assert state_of(app, call) == "dead"
    assert marks == [True]
    assert app.notes() == ["mailed"]
    assert "second session" not in caplog.text


@only_sqlite
def test_ddl_counts_as_a_write(app):
    def create_table(session):
        session.execute(text("CREATE TABLE copies AS SELECT * FROM notes"))
        session.commit()

    mail = define(app, create_table)
    assert after_drain(app, mail)["state"] == "dead"
    assert state_after_worker(app, mail) == "dead"


def test_a_commit_expires_the_objects_in_a_test_too(app):
    def commit_and_read(session):
        session.add(note := Note(text="mailed"))
        session.flush()
        session.execute(text("UPDATE notes SET text = 'changed'"))
        session.commit()
        raise OSError(note.text)

    assert str(after_drain(app, define(app, commit_and_read))["error"]) == "changed"


def test_a_lock_on_a_row_counts_in_a_test_as_in_a_worker(app):
    def lock_and_commit(session):
        session.scalars(select(Note).with_for_update()).one()
        session.commit()

    with app.sessions.begin() as session:
        add(session)
    mail = define(app, lock_and_commit)
    counts = app.engine.name == "postgresql"
    assert after_drain(app, mail)["state"] == ("dead" if counts else "queued")
    assert state_after_worker(app, mail) == ("dead" if counts else "succeeded")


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


@pytest.mark.parametrize("work", [flush, savepoint, commit_after_rollback, commit_of_read])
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
def test_a_call_whose_first_commit_has_failed_is_retried(app):
    record = app.recorder(queue="reports")

    def commit_with_send(session):
        record.send_on_commit(session)
        commit(session)

    mail = define(app, commit_with_send)
    with refusing(app.engine, "INSERT", app.tasks.stores.queue("reports").Message.__table__):
        assert state_after_worker(app, mail) == "succeeded"
    assert app.calls == ["run", "run"]
    assert app.notes() == []


@mysql_in_ci("app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_marked_call_never_starts_until_it_is_retried_by_hand(app, queue):
    mail = define(app, commit, then=lambda _: None, queue=queue)
    ref = f"{queue}:{app.put(queue, kind=mail.name, data={}, committed=True)}"
    with qstore.open_view(app.engine) as view:
        assert "it does not start again" in view.explain(ref).sentence

    def test(session, drain):
        with pytest.raises(qstore.QstoreError, match=INTERRUPTED):
            drain()
        assert app.tasks.status(session, ref).state == "dead"

    in_test(app, test)
    app.drain()
    assert app.reasons(queue) == [f"{INTERRUPTED}. {COMMITS_STORED}"]
    assert app.calls == []

    assert app.tasks.retry(app.engine, ref)
    app.drain()
    assert app.tasks.status(app.engine, ref).state == "succeeded"
    assert app.notes() == ["mailed"]


@mysql_in_ci("app")
def test_the_dead_letter_has_a_field_in_place_of_the_mark(app):
    marks = []

    def commit_and_look(session):
        message().arguments["names"].append("changed by the task")
        commit(session)
        marks.append(app.waiting()[0].payload["committed"])

    @app.task()
    def mail(session: Session, names: list[str]) -> None:
        commit_and_look(session)
        raise OSError("refused")

    mail.send(app.engine, names=[])
    app.drain()

    with app.sessions() as session:
        fields = session.scalars(select(app.tasks.stores.queue("default").DeadLetter.payload)).one()
    assert marks == [True]
    assert fields["stored_commits"] is True
    assert "committed" not in fields
    assert fields["data"] == {"names": []}


def test_a_cancelled_call_keeps_its_commits_and_makes_no_more(on_server):
    app = on_server

    def cancel_and_commit(session):
        cancelling = threading.Thread(target=app.tasks.cancel, args=(app.engine, message().ref))
        cancelling.start()
        cancelling.join()
        add_and_commit(session)

    assert state_after_worker(app, define(app, then=cancel_and_commit)) == "cancelled"
    assert app.notes() == ["mailed"]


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
def test_a_commit_during_an_interruption_makes_the_call_dead(app):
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
    assert state_of(app, call) == "dead"
    assert app.notes() == ["mailed"]


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_a_handler_cannot_commit_a_write(app, caught):
    def handle(session, _message):
        commit_of_read(session)
        with suppress(caught):
            commit(session)
        app.calls.append("went on")

    queue = app.tasks.stores.localqueue(app.engine, name="reports")
    queue.send("mail")
    qstore.Worker(queue, handle, session=app.sessions).drain()
    [reason] = app.reasons("reports")
    assert reason.startswith(NO_MARK)
    assert "atomic=False" in reason
    assert "atomic=True" in reason
    assert app.notes() == []
    assert app.calls == ([] if caught is Exception else ["went on"])


def test_a_task_that_catches_the_error_of_its_commit_is_told_to_roll_back(app):
    @app.tasks.task(max_attempts=1)
    def add_twice(session: Session) -> None:
        session.execute(insert(Note).values(id=1, text="first"))
        session.add(Note(id=1, text="second"))
        with suppress(SQLAlchemyError):
            session.commit()

    add_twice.send(app.engine)
    app.drain()
    [reason] = app.reasons()
    assert "must call session.rollback()" in reason
    assert app.notes() == []


def test_an_outage_makes_the_call_dead(app):
    assert state_after_worker(app, define(app, then=lambda session: fail(session.connection(), "read-only"))) == "dead"
    assert app.notes() == ["mailed"]


def test_a_conflict_makes_the_call_dead(on_server):
    mail = define(on_server, then=lambda session: fail(session.connection(), "deadlock"))
    assert state_after_worker(on_server, mail) == "dead"
    assert on_server.calls == ["run"]


@only_sqlite
def test_a_timeout_makes_the_call_dead_and_prevents_further_commits(app, time_out):
    has_ended = threading.Event()

    def exceed_timeout(session):
        add_and_flush(session)
        time_out()
        wait_until(lambda: message().should_stop)
        try:
            session.commit()
        finally:
            has_ended.set()

    call = define(app, then=exceed_timeout).send(app.engine)
    with app.running():
        wait_until(lambda: state_of(app, call) == "dead")
        wait_until(has_ended.is_set)
    assert app.calls == ["run"]
    assert app.notes() == ["mailed"]
    assert app.reasons()[0].endswith(COMMITS_STORED)


@pytest.mark.postgresql
@pytest.mark.parametrize("app", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("statement", "state"),
    [
        (select(Note).where(Note.id == 1), "succeeded"),
        (update(Note).values(text="late"), "dead"),
        (text("SELECT lo_create(0)"), "dead"),
    ],
    ids=["read", "write", "function"],
)
def test_a_lost_connection_makes_only_a_call_dead_that_can_have_written_again(app, statement, state):
    def lose_connection(session):
        session.execute(statement)
        pid = session.connection().connection.driver_connection.info.backend_pid
        with app.engine.connect() as other:
            other.execute(text("SELECT pg_terminate_backend(:pid, 5000)"), {"pid": pid})

    assert state_after_worker(app, define(app, then=lose_connection)) == state
    assert app.notes() == ["mailed"]


def with_begin(engine):
    event.listen(engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))


@only_sqlite
@pytest.mark.parametrize("mode", ["default", "BEGIN", "autocommit=False", "AUTOCOMMIT"])
@pytest.mark.parametrize("first_write", ["row", "send", "savepoint"])
def test_a_read_after_a_committed_write_leaves_the_write_lock_to_others(app, mode, first_write):
    options = {"autocommit=False": {"connect_args": {"autocommit": False}}, "AUTOCOMMIT": {"isolation_level": mode}}
    with app.engine.connect() as connection:  # otherwise, each open read blocks the commits of others
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    engine = create_engine(app.engine.url, **options.get(mode, {}))
    if mode == "BEGIN":
        with_begin(engine)
    record = app.recorder(queue="reports")
    writes = {"row": add_and_flush, "send": record.send, "savepoint": add_in_savepoint}

    def read_and_write(session):
        assert notes_in(session) == ["mailed"]
        assert app.tasks.localkv(session).get("missing") is None
        with app.sessions.begin() as other:
            other.add(Note(text="of a request"))
        writes[first_write](session)
        raise OSError("refused")

    define(app, then=read_and_write).send(app.engine)
    app.tasks.worker(sessionmaker(engine)).drain()
    engine.dispose()

    assert app.reasons() == [f"OSError: refused. {COMMITS_STORED}"]
    assert app.notes() == ["mailed", "of a request"]
    assert app.calls == ["run"]


@only_sqlite
def test_a_loop_over_a_cursor_can_write_although_others_have_written(app):
    with app.engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    with app.sessions.begin() as session:
        session.add_all([Note(text="first"), Note(text="second")])
    record = app.recorder(queue="reports")

    def send_for_each_note(session):
        for note in session.scalars(text("SELECT text FROM notes ORDER BY id")):
            if note == "first":
                with app.sessions.begin() as other:
                    other.add(Note(text="of a request"))
            record.send(session, note)

    assert state_after_worker(app, define(app, then=send_for_each_note)) == "succeeded"
    assert app.calls == ["run", "first", "second", "mailed"]


@only_sqlite
def test_a_streamed_read_after_a_committed_write_takes_the_write_lock(app):
    def stream(session):
        session.scalars(select(Note).execution_options(yield_per=1))
        with closing(sqlite3.connect(app.engine.url.database, timeout=0)) as other:
            other.execute("BEGIN IMMEDIATE")

    assert state_after_worker(app, define(app, then=stream)) == "dead"
    assert "database is locked" in app.reasons()[0]


@contextmanager
def reader_that_outlasts_the_busy_timeout(session):
    """Without WAL mode, a commit waits for all readers."""
    with closing(session.connection().connection.cursor()) as cursor:
        cursor.execute("PRAGMA busy_timeout = 0")
        try:
            with closing(sqlite3.connect(session.get_bind().url.database)) as reader:
                reader.executescript("BEGIN; SELECT count(*) FROM notes")
                yield
        finally:
            cursor.execute("PRAGMA busy_timeout = 5000")


@pytest.mark.parametrize("each_app", ["sqlite", "async sqlite"], indirect=True)
def test_a_first_commit_that_a_reader_blocks_is_a_conflict(each_app):
    attempts = []

    @each_app.task(retry_on=KeyError)
    def mail(session: Session) -> None:
        attempts.append(message().attempt)
        with reader_that_outlasts_the_busy_timeout(session) if len(attempts) == 1 else nullcontext():
            commit(session)

    mail.send(each_app.engine)
    each_app.drain()
    assert each_app.reasons() == []
    assert attempts == [1, 1]
    assert each_app.notes() == ["mailed"]


@only_sqlite
@pytest.mark.parametrize(("work", "state"), [(commit_of_read, "succeeded"), (commit, "dead")])
def test_only_a_write_counts_in_a_database_that_qstore_does_not_know(app, work, state, tmp_path):
    other = create_engine(f"sqlite:///{tmp_path}/other.sqlite")
    Note.metadata.create_all(other)
    other.dialect.name = "mssql"
    app.sessions = sessionmaker(app.engine, binds={Note: other})
    assert state_after_worker(app, define(app, work)) == state
    other.dispose()


@only_sqlite
def test_many_threads_commit_and_send_without_waiting_for_each_other(app):
    record = app.recorder(queue="reports")

    @app.task()
    def mail(session: Session) -> None:
        for number in range(3):
            record.send(session)
            session.add(Note(text=f"{message().ref} {number}"))
            session.commit()
            notes_in(session)

    for _ in range(12):
        mail.send(app.engine)
    app.drain(concurrency=4)
    assert app.reasons() == []
    assert len(app.notes()) == 36
    assert len(app.calls) == 36


def use_schema(session):
    session.execute(text("SET LOCAL search_path = tenant, public"))


@pytest.mark.postgresql
@pytest.mark.parametrize("app", ["postgresql"], indirect=True)
@pytest.mark.parametrize("work", [commit, commit_of_read])
def test_a_transaction_does_not_fall_back_to_the_settings_of_the_worker(app, work):
    def commit_in_schema(session):
        use_schema(session)
        work(session)

    def go_on_despite_everything(session):
        for _ in range(2):
            with suppress(BaseException):
                app.calls.append(notes_in(session))

    mail = define(app, commit_in_schema, then=go_on_despite_everything)
    drained = after_drain(app, mail, qstore.QstoreError)
    assert drained["state"] == "dead"

    assert state_after_worker(app, mail) == "dead"

    [reason] = app.reasons()
    assert reason == str(drained["error"])
    assert reason.startswith(IDENTITY_ENDED)
    assert reason.count("atomic=True") == 1
    assert app.calls == ["run"]


@pytest.mark.postgresql
@pytest.mark.parametrize("app", ["postgresql"], indirect=True)
@pytest.mark.parametrize("has_listener", [False, True])
def test_a_task_with_other_settings_can_end_with_its_commit_or_set_them_in_a_listener(app, has_listener):
    def commit_in_schema(session):
        use_schema(session)
        commit(session)

    mail = define(app, commit_in_schema, then=add_and_commit if has_listener else lambda _: None)
    with app.sessions() as session:
        mail.send(session)
        if has_listener:
            event.listen(app.sessions, "after_begin", lambda _session, _transaction, connection: use_schema(connection))
        assert app.tasks.drain(session) == 1
    app.calls.clear()
    assert state_after_worker(app, mail) == "succeeded"
    assert app.notes() == (["mailed", "late"] if has_listener else ["mailed"])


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


@pytest.fixture(params=["around", "middleware"])
def audited(request, app):
    """Let `around` or a middleware commit before each task. Returns the options for the worker."""
    if request.param == "around":
        return {"around": audit}
    app.tasks.middleware = (Audit(),)
    return {}


@pytest.mark.parametrize("work", [flush, commit_of_read, commit_after_rollback])
def test_commits_of_around_and_middleware_are_held_until_the_task_commits_a_write(app, audited, work):
    mail = define(app, work)
    drained = after_drain(app, mail, **audited)
    assert drained["state"] == "queued"
    assert drained["notes"] == []

    assert state_after_worker(app, mail, **audited) == "succeeded"
    assert app.notes() == ["audit 1", "audit 2"]


def test_a_task_can_end_with_a_commit_after_around_or_middleware(app, audited):
    mail = define(app, then=lambda session: session.close())
    with app.sessions() as session:
        mail.send(session)
        assert app.tasks.drain(session, **audited) == 1
    app.calls.clear()
    assert state_after_worker(app, mail, **audited) == "succeeded"
    assert app.notes() == ["audit 1", "audit 2", "mailed"]


def read_despite_everything(session):
    with suppress(BaseException):
        notes_in(session)


@pytest.mark.parametrize("use", [notes_in, add, add_and_commit, read_despite_everything])
def test_a_task_cannot_use_the_session_of_around_or_middleware_after_its_commit(app, audited, use):
    mail = define(app, then=use)
    drained = after_drain(app, mail, qstore.QstoreError, **audited)
    assert drained["state"] == "dead"
    assert drained["notes"] == ["audit 1", "audit 2", "mailed"]

    assert state_after_worker(app, mail, **audited) == "dead"

    assert app.reasons() == [f"{USED_AFTER_AROUND}. {COMMITS_STORED}"]
    assert app.notes() == ["audit 1", "audit 2", "mailed"]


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
    assert failures == [(qstore.Retry, True)]
    assert app.notes() == ["mailed"]
