"""The part of the tour with `tasks.on`. Each feature watches its own kind of parcel."""

from contextlib import contextmanager

from sqlalchemy import update
from sqlalchemy.orm import Session

import qstore
from tests.setups.application import Planned, done, entered


class Stamps(qstore.Middleware):
    def __init__(self):
        self.stamp, self.seen = "", []

    @contextmanager
    def around_send(self, sending):
        if self.stamp:
            sending.headers["stamp"] = self.stamp
        yield

    @contextmanager
    def around_run(self, message):
        self.seen.append(message.headers.get("stamp"))
        yield


def watcher(app, kind, name, **arguments):
    @app.tasks.on(app.Parcel, where=app.Parcel.kind == kind, **arguments)
    @app.task(name=name)
    def watch(session: Session, parcel_id: int, state: str) -> None:
        app.work(session, f"{name} {parcel_id} {state}")


def move(app, session, id, state):
    app.begin(session)
    done(session.get(app.Parcel, id)).state = state


def in_order(parcel_id, state):
    return {"queue": "orders", "group": str(parcel_id)}


def changes_of_models(app):
    watcher(app, "letter", "tracked", created=True, changed="state", deleted=True, options=in_order)
    watcher(app, "letter", "indexed", changed=True, options={"unique": "index", "replace": True})
    with app.request() as session:
        session.add(app.Parcel(id=1, kind="letter", state="new"))
        session.add(app.Parcel(id=2, kind="unwatched", state="new"))
    with app.session() as session:
        move(app, session, 1, "rolled back")
        done(session.flush())
    for state in ("packed", "shipped"):
        with app.request() as session:
            move(app, session, 1, state)
    with app.request() as session, entered(app.tasks.muted(session)):
        move(app, session, 1, "lost")
        done(session.execute(update(app.Parcel).where(app.Parcel.id == 2).values(state="lost")))
    with app.request() as session:
        done(session.delete(done(session.get(app.Parcel, 1))))
    assert (app.drain(), app.drain("orders")) == (1, 4)
    tracked = [f"tracked 1 {state}" for state in ("new", "packed", "shipped", "lost")]
    app.expect("indexed 1 shipped", *tracked)
    assert app.rows()[-4:] == tracked


def changes_by_tasks(app):
    """A schedule's call starts a workflow. Its step and its undo send calls, and its failed step does not."""
    watcher(app, "box", "noticed", changed="state")

    @app.task()
    def pack(session: Session) -> None:
        app.work(session, "packed")
        session.add(app.Parcel(id=3, kind="box", state="new"))

    def book(session: Session, parcel_id: int) -> None:
        app.work(session, "booked a van")
        move(app, session, parcel_id, "booked")

    def fail(session, parcel_id: int) -> None:
        move(app, session, parcel_id, "failed")
        done(session.flush())
        raise Planned

    @app.tasks.on(app.Parcel, created=True, where=app.Parcel.kind == "box")
    @app.task(atomic=False, max_attempts=1)
    def deliver(session: Session, parcel_id: int) -> None:
        def release(_: None) -> None:
            app.work(session, "released the van")  # first: on SQLite, a write after a read can conflict
            move(app, session, parcel_id, "released")

        app.step("book", book, session, parcel_id, undo=release)
        app.step("hand over", fail, session, parcel_id)

    with app.request() as session:
        done(pack.schedule(session, "box", cron="@yearly"))
        done(pack.run_schedule(session, "box"))
    app.drain()
    app.expect("packed", "booked a van", "released the van", "noticed 3 booked", "noticed 3 released")
    assert done(pack.unschedule(app.engine, "box"))
    [call] = app.find(task=deliver, state="dead")
    assert done(app.tasks.cancel(app.engine, call.ref))


def changes_with_middleware(app):
    watcher(app, "card", "stamped", created=True)
    app.tasks.add_middleware(stamps := Stamps())
    with app.request() as session:
        session.add(app.Parcel(id=5, kind="card", state="new"))
        done(session.flush())
        stamps.stamp = "at the commit"
    stamps.stamp = ""
    assert app.drain() == 1
    assert stamps.seen == ["at the commit"]
    app.expect("stamped 5 new")


def changes_in_tests(app):
    watcher(app, "sample", "sampled", created=True)
    with app.request() as session:
        session.add(app.Parcel(id=4, kind="sample", state="new"))
        assert [call.arguments for call in done(app.tasks.sent(session))] == [{"parcel_id": 4, "state": "new"}]
        assert done(app.tasks.drain(session, around=app.around)) == 1
    assert app.drain() == 0
    app.expect("sampled 4 new")
