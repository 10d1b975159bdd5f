"""The part of the tour about topics."""

from sqlalchemy.orm import Session

from tests.setups.application import Planned, done, entered


def news(app, bind):
    return app.stores.localkv(bind).topic("news", str)


def next_entry(app, entries):
    """Return the next entry of a subscription, or None at its end."""
    return done(anext(entries, None)) if app.is_async else next(entries, None)


def values_after(app, bind, after, *, wait=0, until=None):
    """Return the values that a subscriber gets, up to the end of the subscription or the value `until`."""
    entries = news(app, bind).subscribe(after=after, wait=wait)
    values = []
    while until not in values:
        entry = next_entry(app, entries)
        if entry is None:
            break
        values.append(entry.value)
    done(entries.aclose() if app.is_async else entries.close())
    return values


def publish(app, session, what):
    """The entry is written during the commit, so after `work` has selected a role or a schema."""
    app.begin(session)
    done(news(app, session).publish(what))
    app.work(session, what)


def topics_in_requests(app):
    with app.request() as session:
        done(news(app, session).publish("session"))
    with app.session() as session:
        done(news(app, session).publish("rolled back"))
        done(session.rollback())
    with app.request() as session:
        done(news(app, app.engine).within(session).publish("within"))
    with entered(app.engine.begin()) as connection:
        done(news(app, connection).publish("connection"))
    done(news(app, app.engine).publish("engine"))
    published = ["session", "within", "connection", "engine"]
    assert values_after(app, app.engine, 0) == published
    with app.session() as session:
        assert values_after(app, session, 0) == published


def subscribers_in_requests(app):
    """After its first entry, the subscriber has read the whole topic, and has to be woken for the next entry."""
    topic = news(app, app.engine)
    entries = topic.subscribe(after=done(topic.last_id()), wait=30)
    for value in ("stored", "awaited"):
        with app.request() as session:
            done(topic.within(session).publish(value))
        entry = next_entry(app, entries)
        assert entry is not None, f"the subscription has ended without the {value} entry"
        assert entry.value == value
    done(entries.aclose() if app.is_async else entries.close())


def keep_alives_in_requests(app):
    topic = news(app, app.engine)
    entries = topic.subscribe(after=done(topic.last_id()), keep_alive=0.01)
    assert next_entry(app, entries) is None
    done(topic.publish("after a keep-alive"))
    items = (next_entry(app, entries) for _ in range(3000))
    assert next(filter(None, items)).value == "after a keep-alive"
    done(entries.aclose() if app.is_async else entries.close())


def topics_in_tasks(app):
    def fail_once(session: Session, what: str) -> None:
        publish(app, session, what)
        if app.effects.count(what) == 1:
            raise Planned

    def commit_between(session: Session, kind: str) -> None:
        publish(app, session, f"{kind} entry")
        app.commit(session)
        publish(app, session, f"last {kind} entry")

    @app.task()
    def only_publishes(session: Session) -> None:
        app.begin(session)
        done(news(app, session).publish("only an entry"))

    @app.task(atomic=False, max_attempts=2, retry_delay=0)
    def publishing_steps(session: Session) -> None:
        app.step("first", publish, app, session, "step entry")
        app.step("second", fail_once, session, "retried step entry")

    after = done(news(app, app.engine).last_id())
    done(app.task(name="retried entry", max_attempts=2, retry_delay=0)(fail_once).send(app.engine, "retried entry"))
    done(only_publishes.send(app.engine))
    app.drain()
    assert sorted(values_after(app, app.engine, after)) == ["only an entry", "retried entry"]
    app.expect("retried entry", effects=["retried entry"])

    after = done(news(app, app.engine).last_id())
    for kind, atomic in (("atomic", True), ("real", False)):
        done(app.task(name=f"{kind} entries", atomic=atomic)(commit_between).send(app.engine, kind))
    done(publishing_steps.send(app.engine))
    app.drain()
    work = ["atomic entry", "last atomic entry", "real entry", "last real entry", "step entry", "retried step entry"]
    assert values_after(app, app.engine, after) == work
    app.expect(*work, effects=["retried step entry"])


def waiting_subscribers(app):
    @app.task()
    def announce(session: Session) -> None:
        publish(app, session, "awaited entry")

    after = done(news(app, app.engine).last_id())
    done(announce.options(delay=0.2).send(app.engine))
    with app.running():
        assert values_after(app, app.engine, after, wait=60, until="awaited entry") == ["awaited entry"]
    app.expect("awaited entry")


def topics_in_tests(app):
    @app.task()
    def tested_entry(session: Session) -> None:
        publish(app, session, "tested entry")

    after = done(news(app, app.engine).last_id())
    for is_committed in (False, True):
        with app.request() if is_committed else app.session() as session:
            done(tested_entry.send(session))
            assert done(app.tasks.drain(session, around=app.around)) == 1
            assert values_after(app, session, after) == ["tested entry"]
        committed = ["tested entry"] if is_committed else []
        assert values_after(app, app.engine, after) == committed
        app.expect(rows=committed, effects=["tested entry"])
