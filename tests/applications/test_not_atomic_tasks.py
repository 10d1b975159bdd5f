"""Tasks with `atomic=False` on the sessions of Flask-SQLAlchemy and zope.sqlalchemy."""

from contextlib import contextmanager, nullcontext
from importlib import import_module
from threading import Barrier, get_ident
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import qstore
from qstore import steps
from qstore.worker.sessions.lease import SessionLease
from tests.applications.project import Database
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow


try:
    flask, flask_sqlalchemy, zope, transaction = map(
        import_module, ["flask", "flask_sqlalchemy", "zope.sqlalchemy", "transaction"]
    )
except ImportError:
    pytestmark = pytest.mark.skip(reason="needs the extra `applications`")

KINDS = ["flask", "sessionmaker", "manager in around", "manager in task"]


@pytest.fixture(params=["sqlite", POSTGRESQL])
def site(request, tmp_path):
    class Base(DeclarativeBase):
        pass

    class Note(Base):
        __tablename__ = "notes"
        id: Mapped[int] = mapped_column(primary_key=True)

    def notes():
        with Session(engine) as session:
            return sorted(session.scalars(select(Note.id)))

    tasks = qstore.Tasks(Base, defaults={"atomic": False, "retry_delay": 0, "max_attempts": 2})
    database = Database(request.param, tmp_path / "site.sqlite")
    engine = create_engine(database.url)
    Base.metadata.create_all(engine)
    app, db = flask.Flask(__name__), flask_sqlalchemy.SQLAlchemy(metadata=Base.metadata)
    app.config["SQLALCHEMY_DATABASE_URI"] = database.url
    db.init_app(app)
    with app.app_context():
        yield SimpleNamespace(tasks=tasks, engine=engine, Note=Note, notes=notes, app=app, db=db)
        db.session.remove()
        db.engine.dispose()
    engine.dispose()
    database.drop()


def message():
    current = qstore.current_message()
    assert current is not None
    return current


def register(session):
    manager = session.info["manager"] = transaction.TransactionManager(explicit=True)
    zope.register(session, transaction_manager=manager)
    return manager


@contextmanager
def with_manager(message):
    with register(qstore.current_session()):
        yield


def framework(kind, site):
    """Return the settings of a worker, and a function that gives a task its session and its way to commit."""
    sessions = sessionmaker(site.engine)
    if kind == "flask":
        settings = {"sessions": site.db.session, "around": lambda message: site.app.app_context()}
        return settings, lambda: (site.db.session, site.db.session.commit)
    if kind == "sessionmaker":
        zope.register(sessions)
        return {"sessions": sessions}, lambda: (qstore.current_session(), transaction.commit)

    def begin():
        session = qstore.current_session()
        if kind == "manager in task":
            register(session).begin()
        return session, lambda: (session.info["manager"].commit(), session.info["manager"].begin())

    return {"sessions": sessions, "around": with_manager if kind == "manager in around" else None}, begin


def run(site, settings):
    return site.tasks.worker(settings["sessions"], around=settings.get("around")).drain()


@pytest.fixture
def acks_in_sessions(monkeypatch):
    acks, ack = [], SessionLease.ack

    def counted(*arguments):
        acks.append(1)
        ack(*arguments)

    monkeypatch.setattr(SessionLease, "ack", counted)
    return acks


@pytest.mark.parametrize("kind", KINDS)
def test_commits_stay_and_the_rest_commits_with_the_ack(site, kind, acks_in_sessions, caplog):
    (settings, begin), seen = framework(kind, site), []

    @site.tasks.task
    def write():
        (session, commit), attempt = begin(), message().attempt
        session.add(site.Note(id=attempt))
        commit()
        seen.append(site.notes())
        session.add(site.Note(id=10 + attempt))
        session.flush()
        if attempt == 1:
            raise ConnectionError

    write.send(site.engine)
    assert run(site, settings) == 1
    assert (seen, site.notes(), acks_in_sessions) == ([[1], [1, 2]], [1, 2, 12], [1])
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_worker_that_has_lost_the_message_commits_nothing(site, kind, commits):
    (settings, begin), errors = framework(kind, site), []

    @site.tasks.task
    def write():
        session, commit = begin()
        session.add(site.Note(id=1))
        commit()
        site.tasks.repository(site.engine, "default").delete(message().id)
        session.add(site.Note(id=2))
        if commits:
            try:
                commit()
            except qstore.QstoreError as error:
                errors.append(error)

    write.send(site.engine)
    run(site, settings)
    assert (site.notes(), len(errors)) == ([1], commits)


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_task_that_touches_no_session_is_acked_in_a_batch(site, kind, atomic, acks_in_sessions):
    site.tasks.task(name="idle", atomic=atomic)(lambda: None).send(site.engine)
    assert run(site, framework(kind, site)[0]) == 1
    assert (acks_in_sessions, site.tasks.sent(site.engine)) == ([], [])
    assert site.tasks.repository(site.engine, "default").delete_dead_letters() == 0


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("kind", ["manager in around", "manager in task"])
def test_atomic_task_with_a_manager_of_its_own_works_or_names_the_option(site, kind, commits, caplog):
    settings, begin = framework(kind, site)

    @site.tasks.task(atomic=True)
    def write():
        session, commit = begin()
        session.add(site.Note(id=1))
        if commits:
            commit()

    write.send(site.engine)
    run(site, settings)
    works = kind == "manager in around"
    assert (site.notes(), "Use atomic=False" in caplog.text) == ([1] if works else [], not works)


@pytest.mark.parametrize("pushes_context", [True, False])
@pytest.mark.parametrize("atomic", [True, False])
def test_drain_with_flask_stays_in_the_transaction_of_the_test(site, atomic, pushes_context):
    db, failures = site.db, [ConnectionError()]
    around = (lambda message: site.app.app_context()) if pushes_context else nullcontext

    @site.tasks.task(atomic=atomic)
    def write():
        assert db.session() is qstore.current_session()
        db.session.add(site.Note(id=len(failures)))
        db.session.commit()
        if failures:
            raise failures.pop()

    write.send_on_commit(db.session)
    with pytest.raises(ConnectionError):
        site.tasks.drain(db.session, around=around)
    assert site.tasks.drain(db.session, around=around) == 1
    assert sorted(db.session.scalars(select(site.Note.id))) == ([0] if atomic else [0, 1])
    db.session.rollback()
    assert site.notes() == []
    own = db.session()
    with site.app.app_context():
        assert db.session() is not own


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("kind", KINDS[1:])
def test_drain_with_zope_stays_in_the_transaction_of_the_test(site, kind, atomic):
    settings, begin = framework(kind, site)

    @site.tasks.task(atomic=atomic)
    def write(number: int) -> None:
        session, commit = begin()
        session.add(site.Note(id=number))
        commit()
        session.add(site.Note(id=10 + number))
        session.info.get("manager", transaction).abort()

    with settings["sessions"]() as session:
        write.send(session, 1)
        write.send(session, 2)
        assert site.tasks.drain(session, around=settings.get("around")) == 2
        assert sorted(session.scalars(select(site.Note.id))) == [1, 2]
        assert site.notes() == []
        transaction.commit() if kind == "sessionmaker" else session.commit()
    assert site.notes() == [1, 2]


def drain_flask(site, **options):
    site.tasks.worker(**framework("flask", site)[0], lifespan=site.app.app_context, **options).drain()


@pytest.mark.parametrize("atomic", [True, False])
def test_flask_calls_have_their_own_sessions_in_the_context_of_a_lifespan(site, atomic):
    all_run = Barrier(3, timeout=30)

    @site.tasks.task(atomic=atomic, max_attempts=1)
    def write(id: int) -> None:
        site.db.session.add(site.Note(id=id))
        all_run.wait()
        assert id

    write.send_many(site.engine, [{"id": id} for id in range(3)])
    site.tasks.worker(site.db.session, lifespan=site.app.app_context, concurrency=3).drain()
    assert site.notes() == [1, 2]


@pytest.mark.parametrize("has_context", [True, False])
@pytest.mark.parametrize("atomic", [True, False])
def test_flask_middleware_gets_the_session_of_its_task(site, atomic, has_context):
    both, sessions = Barrier(2, timeout=30), set()

    class Lookup(qstore.Middleware):
        @contextmanager
        def around_run(self, message):
            with site.app.app_context() if has_context else nullcontext():
                sessions.add(qstore.current_session())
                both.wait()
                qstore.current_session().get(site.Note, 0)
                yield

    @site.tasks.task(atomic=atomic)
    def write(id: int) -> None:
        site.db.session.add(site.Note(id=id))

    site.tasks.add_middleware(Lookup())
    write.send_many(site.engine, [{"id": 1}, {"id": 2}])
    drain_flask(site, concurrency=2)
    assert (site.notes(), len(sessions)) == ([1, 2], 2)


@pytest.mark.parametrize("habit", ["context", "remove first", "remove last"])
@pytest.mark.parametrize("atomic", [True, False])
def test_flask_rows_are_committed_or_reported(site, atomic, habit, caplog):
    session = site.db.session
    actions = [
        lambda: (session.add(site.Note(id=0)), session.commit()),
        lambda: session.add(site.Note(id=1)),
        lambda: session.execute(text("insert into notes values (2)")),
        lambda: (session.add(site.Note(id=3)), session.flush(), session.rollback()),
        lambda: (nested := session.begin_nested(), session.add(site.Note(id=4)), session.flush(), nested.rollback()),
        lambda: session.get(site.Note, 0, with_for_update=True),
    ]

    @site.tasks.task(atomic=atomic)
    def write(id: int) -> None:
        if habit == "remove first":
            session.remove()
        with site.app.app_context() if habit == "context" else nullcontext():
            actions[id]()
        if habit == "remove last":
            session.remove()

    write.send_many(site.engine, [{"id": id} for id in range(len(actions))])
    drain_flask(site)
    dead = {it.arguments["id"]: "uncommitted changes" in it.error for it in site.tasks.find(site.engine, state="dead")}
    is_kept = habit == "remove first"
    is_dropped = habit == "remove last" and not atomic
    assert site.notes() == ([0, 1, 2] if is_kept else [0])
    assert dead == ({} if is_kept or is_dropped else {1: True, 2: True})
    assert ("has dropped uncommitted changes" in caplog.text) == is_dropped


def test_flask_rows_are_not_lost_in_silence_at_a_sleep(site):
    @site.tasks.task
    def write():
        with site.app.app_context():
            steps.run("add", lambda: site.db.session.add(site.Note(id=1)))
            site.db.session.add(site.Note(id=2))
            steps.sleep("pause", 3600)

    sent = write.send(site.engine)
    drain_flask(site)
    status = site.tasks.status(site.engine, sent)
    assert (status.state, site.notes()) == ("dead", [1])
    assert "uncommitted changes" in status.error


def test_flask_view_is_warned_of_a_lost_send_unless_it_fails(site, caplog, monkeypatch):
    monkeypatch.setattr("qstore.backends.forgotten_commits._warned_tasks", set())
    task = site.tasks.task(name="deliver")(lambda: None)

    @site.app.get("/<int:divisor>")
    def view(divisor):
        task.send(site.db.session)
        return str(1 / divisor)

    for divisor in (0, 1):
        with site.app.app_context():
            site.app.test_client().get(f"/{divisor}")
        assert caplog.text.count("the call of deliver") == divisor


def test_a_drained_task_keeps_its_changes_beside_an_application_context_of_its_own(site):
    session = site.db.session

    @site.tasks.task(atomic=True)
    def write():
        session.add(site.Note(id=1))
        with site.app.app_context():
            session.get(site.Note, 2)

    with site.app.app_context():
        write.send(session)
        assert site.tasks.drain(session) == 1
        assert session.get(site.Note, 1) is not None


@pytest.mark.parametrize("atomic", [True, False])
def test_a_test_keeps_its_flask_session_if_a_drained_task_removes_it(site, atomic):
    session = site.db.session

    @site.tasks.task(atomic=atomic)
    def write():
        session.add(site.Note(id=1))
        session.commit()
        session.remove()

    with session():
        write.send(session)
        site.tasks.drain(session)
        session.commit()
    assert site.notes() == [1]


def test_the_scoped_session_of_a_hook_ends_through_its_transaction_manager(site):
    session, ids = scoped_session(sessionmaker(site.engine), get_ident), iter(range(10, 20))
    zope.register(session)

    def on_event(event):
        session.add(site.Note(id=next(ids)))
        session.flush()
        assert event.name == "started"

    @site.tasks.task(max_attempts=1)
    def write(id: int) -> None:
        session.add(site.Note(id=id))

    write.send_many(site.engine, [{"id": 1}, {"id": 2}])
    site.tasks.worker(session, on_event=on_event, concurrency=1).drain()
    assert site.notes() == [1, 2, 10, 12]
