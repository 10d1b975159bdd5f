"""The calls of `tasks.on` commit with their rows, in requests and in tasks."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from tests.support.conditions import wait_until
from tests.support.marks import MYSQL, exhaustive
from tests.tasks.changes.shop import Base, Order, in_shop, order, state
from tests.tasks.running import in_session
from tests.tasks.servers import is_blocked

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("end", ["rollback", "close"])
@in_shop
def test_calls_are_dropped_with_their_rows(shop, end):
    shop.on(created=True)
    shop.session.add(Order(id=1))
    shop.session.flush()
    getattr(shop.session, end)()
    assert shop.commit(Order(id=2)) == [("order", 2)]
    assert shop.warnings() == []


@in_shop
def test_a_savepoint_drops_only_its_own_calls(shop):
    session = shop.session
    shop.on(created=True, deleted=True)
    session.add(first := Order(id=1))
    with session.begin_nested() as outer:
        assert len(shop.tasks.sent(session)) == 1
        with session.begin_nested():
            session.delete(first)
            session.add(Order(id=2))
        outer.rollback()
    with session.begin_nested():
        session.add(Order(id=3))
    assert shop.commit() == [("order", 1), ("order", 3)]
    assert shop.warnings() == []


@pytest.mark.parametrize("autocommit", [True, False])
@in_shop
def test_closing_warns_if_the_rows_can_stay(shop, autocommit):
    shop.on(created=True)
    shop.on(state, deleted=True)
    engine = shop.session.get_bind()
    with (
        engine.begin() as connection,
        Session(engine.execution_options(isolation_level="AUTOCOMMIT") if autocommit else connection) as session,
    ):
        session.add(Order(id=1))
        session.flush()
    assert (shop.stored(), shop.take()) == ([1], [])
    [warning] = shop.warnings()
    assert "tasks.on has not sent its calls of order." in warning


@in_shop
def test_the_end_of_a_savepoint_commits_no_row_without_its_call(shop):
    shop.on(created=True)
    with shop.session.begin_nested():
        shop.session.add(Order(id=1))
    shop.session.rollback()
    assert shop.stored() == []
    assert shop.warnings() == []


@in_shop
def test_a_model_with_another_bind_is_refused(shop):
    shop.on(created=True)
    Base.metadata.create_all(other := create_engine("sqlite://"))
    with Session(shop.session.get_bind(), binds={Order: other}) as session:
        session.add(Order(id=1))
        with pytest.raises(qstore.InvalidInput, match="another bind"):
            session.flush()
    other.dispose()


@pytest.mark.parametrize("is_late", [False, True])
@in_shop
def test_middleware_runs_at_the_commit_and_can_send(shop, is_late):
    session, record, seen = shop.session, shop.app.recorder(name="record"), []

    class Audit(qstore.Middleware):
        @contextmanager
        def around_send(self, sending):
            seen.append(sending.kind)
            if sending.kind == "order":
                record.send_on_commit(session, 7)
            yield

    shop.on(created=True)
    shop.tasks.add_middleware(Audit())
    session.begin()
    if is_late:
        event.listen(session, "before_commit", lambda _: session.add(Order(id=1)))
    else:
        session.add(Order(id=1))
    session.flush()
    assert seen == []
    assert shop.commit() == [("order", 1), ("record", 7)]


@in_shop
def test_an_ordered_queue_gets_the_calls_in_the_order_of_their_commits(shop):
    shop.tasks.on(Order, changed="state")(shop.app.task(queue="orders", group="order_id")(state))
    shop.commit(row := Order(id=1))
    for value in "cab":
        row.state = value
        shop.commit()
    assert [each.payload["data"]["state"] for each in shop.app.waiting("orders")] == list("cab")


@in_shop
def test_the_calls_of_a_transaction_have_the_order_of_their_flushes_and_sends(shop):
    session, note = shop.session, shop.app.task(name="note")(order)
    shop.commit(first := Order(id=1), second := Order(id=2), third := Order(id=3))
    shop.on(name="written", created=True, changed="state")
    shop.on(name="deleted", deleted=True)
    note.send_on_commit(session, 2)
    session.delete(second)
    session.add(new := Order(id=4))
    first.state = "pending"
    session.flush()
    note.send_on_commit(session, 4)
    new.state = third.state = "paid"
    session.flush()
    first.state = "paid"
    assert shop.commit() == [("note", 2), ("deleted", 2), ("written", 4), ("note", 4), ("written", 3), ("written", 1)]


@in_shop
def test_a_row_that_takes_a_value_of_a_deleted_row_comes_after_the_deletion(shop):
    shop.commit(old := Order(id=1, state="home"))
    shop.on(state, name="created", created=True)
    shop.on(state, name="deleted", deleted=True)
    shop.session.add(new := Order(id=2))
    shop.session.flush()
    shop.session.delete(old)
    shop.session.flush()
    new.state = "home"
    assert shop.commit() == [("deleted", 1, "home"), ("created", 2, "home")]


ON_POSTGRESQL = [pytest.param(kind, marks=pytest.mark.postgresql) for kind in ("postgresql", "async postgresql")]


@pytest.mark.parametrize("each_app", [*ON_POSTGRESQL, exhaustive(MYSQL)], indirect=True)
@pytest.mark.parametrize("options", [{"unique": "key"}, {"queue": "orders", "group": "1"}], ids=["key", "group"])
def test_the_commit_waits_for_a_transaction_that_holds_the_key_or_group(watched, options):
    def create(session):
        session.add(Order(id=1))
        session.commit()

    app = watched
    task = app.tasks.on(Order, created=True, options=options)(app.tasks.task(order))
    with ThreadPoolExecutor() as pool, app.sessions() as holder:
        task.options(**options).send(holder, 0)
        commit = pool.submit(in_session, app, create)
        wait_until(lambda: is_blocked(app.engine))
        holder.rollback()
    commit.result()
    assert [each.arguments for each in app.tasks.sent(app.engine)] == [{"order_id": 1}]


@pytest.fixture(params=["worker", "drain"])
def run(request, watched):
    """A function that runs all calls, in a worker or with `tasks.drain`."""

    async def drain_async():
        async with watched.async_engine() as engine, async_sessionmaker(engine).begin() as session:
            await watched.tasks.drain(session)

    def drain():
        with watched.sessions.begin() as session:
            watched.tasks.drain(session)

    if request.param == "worker":
        return lambda: watched.drain(concurrency=1)
    return (lambda: asyncio.run(drain_async())) if watched.is_async else drain


def record_states(app):
    @app.tasks.on(Order, created=True, changed="state")
    @app.task()
    def record(state: str) -> None:
        app.calls.append(state)


@pytest.mark.parametrize("atomic", [True, False])
def test_the_changes_of_a_task_send_calls_at_each_real_commit(watched, run, atomic):
    record_states(watched)

    @watched.task(atomic=atomic)
    def pay(session: Session) -> None:
        session.add(row := Order(id=1))
        session.commit()
        session.add(Order(id=2, state="dropped"))
        session.flush()
        session.rollback()
        row.state = "paid"
        session.commit()

    pay.send(watched.engine)
    run()
    assert watched.calls == (["paid"] if atomic else ["new", "paid"])


@pytest.mark.parametrize(("options", "calls"), [({"atomic": True}, 0), ({}, 1)])
def test_a_failed_task_sends_only_the_calls_of_a_commit_that_is_stored(watched, options, calls):
    record_states(watched)

    @watched.task(max_attempts=1, **options)
    def fail(session: Session) -> None:
        session.add(Order(id=1))
        session.commit()
        raise KeyError

    fail.send(watched.engine)
    watched.drain()
    assert len(watched.calls) == calls
    assert len(watched.reasons()) == 1


def test_each_step_is_a_commit(watched, run):
    record_states(watched)

    def store(session, value):
        session.merge(Order(id=1, state=value))

    def flow(session: Session) -> None:
        for value in "abc":
            steps.run(value, store, session, value)

    async def async_flow(session: AsyncSession) -> None:
        for value in "abc":
            await steps.run_async(value, session.run_sync, store, value)

    watched.tasks.task(atomic=False)(async_flow if watched.is_async else flow).send(watched.engine)
    run()
    assert watched.calls == list("abc")


@pytest.mark.parametrize("atomic", [True, False])
def test_a_call_does_not_send_itself_again(watched, run, atomic):
    @watched.tasks.on(Order, created=True, changed=True)
    @watched.task(atomic=atomic)
    def index(session: Session, order_id: int, tags: list[str], step: int = 1) -> None:
        tags.append("indexed")
        watched.calls.append(order_id)
        if len(watched.calls) < 3:
            session.get_one(Order, order_id).total += step
            session.commit()

    with watched.sessions.begin() as session:
        session.add(Order(id=1))
    run()
    assert watched.calls == [1]


@pytest.mark.parametrize("each_app", ON_POSTGRESQL, indirect=True)  # MySQL has no search_path
def test_the_rows_are_read_with_the_search_path_of_the_task(watched, run):
    record_states(watched)

    @watched.task()
    def create(session: Session) -> None:
        session.execute(text("SET LOCAL search_path = tenant"))
        session.add(Order(id=1, state="of the tenant"))

    with watched.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE SCHEMA tenant CREATE TABLE watched_orders (LIKE public.watched_orders INCLUDING ALL)"
        )
    try:
        create.send(watched.engine)
        run()
    finally:
        with watched.engine.begin() as connection:
            connection.exec_driver_sql("DROP SCHEMA tenant CASCADE")
    assert watched.calls == ["of the tenant"]


@in_shop
def test_sent_and_drain_need_no_flush(shop):
    record_states(shop.app)
    shop.session.add(Order(id=1, state="first"))
    assert [each.arguments for each in shop.tasks.sent(shop.session)] == [{"state": "first"}]
    shop.session.add(Order(id=2, state="second"))
    shop.tasks.drain(shop.session)
    assert shop.app.calls == ["first", "second"]
    assert shop.commit() == []


def test_a_write_session_sends_one_call_after_its_last_flush(watched):
    def number(*_):
        if row.state == "new":
            row.state = f"number {row.id}"

    watched.tasks.on(Order, created=True, changed=True)(watched.task()(state))
    with qstore.write_session(watched.sessions) as session:
        event.listen(session, "after_flush_postexec", number)
        session.add(row := Order(id=1, state="new"))
    assert [each.payload["data"]["state"] for each in watched.waiting()] == ["number 1"]
