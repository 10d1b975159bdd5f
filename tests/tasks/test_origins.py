"""Who has sent a call, and what has it sent?"""

from functools import partial

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, event
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.support import mysql, postgres
from tests.support.application import only_sqlite
from tests.support.databases import for_worker
from tests.support.marks import exhaustive, on_mysql, on_postgresql
from tests.tasks.running import reader

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("in_test", [False, True])
def test_each_way_to_send_is_known_after_both_calls_have_ended(each_app, in_test):
    app, record = each_app, each_app.recorder(keep_result=60)
    app.is_async &= not in_test

    @app.task()
    def parent(session: Session) -> None:
        record.send(session)
        record.options(queue="orders").send_many(session, [{}, {}])
        record.options(queue="reports").send_on_commit(session)

    ref = parent.send(app.engine).ref
    if in_test:
        with app.sessions.begin() as session:
            app.tasks.drain(session)
    while app.drain():
        pass

    sent = reader(app).sent_calls(ref)
    assert [each.status.queue for each in sent] == ["default", "orders", "orders", "reports"]
    assert {(each.status.state, reader(app).sent_by(each.ref)) for each in sent} == {("succeeded", (ref, None))}
    assert reader(app).sent_calls(ref, 2) == sent[:2]
    assert reader(app).sent_by(ref) is None
    app.clock.advance(14 * 86400 + 1)
    app.drain()
    assert reader(app).sent_calls(ref) == []


def test_a_workflow_records_the_step_of_each_committed_send(app):
    child = app.recorder(queue="reports")

    @app.task(atomic=False, max_attempts=1)
    def flow(session: Session) -> None:
        steps.options(undo=lambda _: child.send(session)).run("engine", lambda: child.send(app.engine))
        steps.run("commit", lambda: child.send_on_commit(session))
        child.send(app.engine)
        steps.run("rolled back", lambda: (child.send(session), 1 / 0))

    ref = flow.send(app.engine).ref
    app.drain(queues=["default"])

    names = ["engine", "commit", "", "undo:engine"]
    assert [each.step for each in reader(app).sent_calls(ref)] == names
    assert [each.payload["sent_in"] for each in app.waiting("reports")] == names


def test_a_duplicate_is_listed_and_keeps_its_sender(app):
    child = app.recorder(queue="reports").options(unique="key")

    @app.task()
    def parent(session: Session) -> None:
        child.send(session)

    first, ref = child.send(app.engine).ref, parent.send(app.engine).ref
    app.drain(queues=["default"])

    assert [each.ref for each in reader(app).sent_calls(ref)] == [first]
    assert reader(app).sent_by(first) is None


@pytest.mark.parametrize("options", [{}, {"unique": "key", "replace": True}])
def test_the_sender_does_not_count_for_the_size_limit(app, options):
    child = app.recorder(queue="reports").options(**options)
    nearly_the_limit = 2**21 - 16
    with pytest.raises(qstore.PayloadTooLarge) as refused:
        child.send(app.engine, "x" * nearly_the_limit)
    largest = "x" * (nearly_the_limit - refused.value.size + refused.value.limit)

    @app.task()
    def parent(session: Session) -> None:
        child.send(session, largest)
        child.send_on_commit(session, largest)
        with pytest.raises(qstore.PayloadTooLarge):
            child.send(session, largest + "x")

    ref = parent.send(app.engine).ref
    assert app.drain(queues=["default"]) == 1
    assert {each.payload["sent_by"] for each in app.waiting("reports")} == {ref}


@only_sqlite
def test_a_call_from_a_request_and_an_empty_step_record_no_origin(app):
    record, statements = app.recorder(), []
    app.engine.dispose()
    event.listen(app.engine, "connect", lambda driver, _: driver.set_trace_callback(statements.append))

    @app.task(atomic=False)
    def flow() -> None:
        steps.run("empty", lambda: None)

    record.send(app.engine)
    assert app.waiting()[0].payload.keys() == {"kind", "data"}
    assert app.drain() == 1
    assert any("INSERT" in each for each in statements)
    assert not [each for each in statements if "INSERT" in each and "qstore:s" in each]
    assert app.stored_keys() == []

    flow.send(app.engine)
    assert app.drain() == 1
    assert not [each for each in statements if "INSERT" in each and "qstore:sent" in each]


@pytest.mark.parametrize("how", ["send", "send_on_commit"])
@pytest.mark.parametrize(
    ("server", "place"),
    [
        pytest.param(None, "file", id="file"),
        *(
            on_postgresql(pytest.param(postgres, place, id=place))
            for place in ("database", "schema map", "search_path", "same tables")
        ),
        *(
            exhaustive(on_mysql(pytest.param(mysql, place, id=f"mysql-{place}")))
            for place in ("database", "same tables")
        ),
    ],
)
def test_only_the_stores_of_the_sender_record_its_ref(tmp_path, server, place, how):
    url = f"sqlite:///{tmp_path}/one" if place == "file" else server.empty_database()
    connect, metadata = partial(create_engine, poolclass=NullPool), MetaData()
    tasks, home = qstore.Tasks(metadata, queues=["default", "reports"]), connect(url)
    if server is postgres:
        with home.begin() as connection:
            connection.exec_driver_sql("CREATE SCHEMA acme")
    other = {
        "file": lambda: connect(f"sqlite:///{tmp_path}/other"),
        "database": lambda: connect(server.empty_database()),
        "schema map": lambda: home.execution_options(schema_translate_map={None: "acme"}),
        "search_path": lambda: connect(home.url.update_query_dict({"options": "-csearch_path=acme"})),
        "same tables": lambda: connect(url),
    }[place]()
    metadata.create_all(home)
    metadata.create_all(other)

    @tasks.task(queue="reports")
    def child() -> None: ...

    @tasks.task(atomic=False)
    def parent() -> None:
        with Session(other) as session, session.begin():
            getattr(child, how)(session)

    ref = parent.send(home).ref
    tasks.worker(sessionmaker(for_worker(home)), queues=["default"]).drain()

    [message], calls = tasks.repository(other, "reports").peek(), tasks.calls_on(other)
    links = "sent_by" in message.payload, bool(calls.sent_by("reports:1")), bool(calls.sent_calls(ref))
    assert links == (place == "same tables",) * 3
