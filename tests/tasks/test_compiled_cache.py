"""A repeated read compiles no statement. Each new one would push a statement of the application out of the cache."""

from contextlib import contextmanager
from functools import partial

import pytest
from sqlalchemy import Engine, event, select
from sqlalchemy.engine.default import CACHE_MISS

import qstore
from qstore.dashboard.pages import PAGES
from qstore.explore.frames.key_methods import KeyMethods
from qstore.explore.frames.methods import FrameMethods
from tests.support.application import message
from tests.support.dashboard_pages import browsing, crawl

pytest.importorskip("pandas", reason="the extra test-all contains it")

pytestmark = pytest.mark.slow


@contextmanager
def compiled_statements():
    """List the statements that any engine does not find in its cache."""
    statements = []

    def note(connection, cursor, statement, parameters, context, many):
        if context.cache_hit is CACHE_MISS:
            statements.append(statement)

    event.listen(Engine, "before_cursor_execute", note)
    try:
        yield statements
    finally:
        event.remove(Engine, "before_cursor_execute", note)


def send_calls(app):
    """Leave calls that have succeeded, are dead or cancelled, or wait for a signal, a call, a limit or their group."""

    @app.task(keep_result=3600)
    def total() -> int:
        message().report_progress(1, 2)
        return 34

    @app.task(max_attempts=1)
    def fail() -> None:
        raise ConnectionError

    @app.task()
    def approve() -> None:
        qstore.steps.run("ask", int)
        qstore.steps.wait("approval", "approved", timeout=3600)

    limited = app.recorder(name="limited", limit=qstore.Limit(rate=1, period=3600))
    ordered = app.recorder(name="ordered", queue="orders")
    calls = [task.send(app.engine) for task in (total, fail, approve, limited, limited)]
    calls.append(total.options(after=calls[2]).send(app.engine))
    calls.append(total.options(delay=3600, unique="ada").send(app.engine))
    app.tasks.cancel(app.engine, calls[-1])
    calls.append(fail.options(queue="orders", group="ada").send(app.engine))
    total.schedule(app.engine, "ada", every=3600)
    app.tasks.signal(app.engine, "paid")
    app.tasks.stores.localkv(app.engine).put("cart:ada", b"apple")
    app.drain()
    calls += [ordered.options(group="bob").send(app.engine) for _ in range(2)]
    return total, calls


def reads_of_tasks(app, total, calls):
    tasks = app.tasks
    engine = app.engine

    def query(model):
        with app.sessions() as session:
            session.scalars(select(model)).all()

    query(tasks.Call)  # the first query of this class has a cache key of its own
    yield partial(total.result, engine, calls[0])
    yield partial(total.get_schedule, engine, "ada")
    yield partial(tasks.find, engine, task=total, state="queued", since=3600)
    yield partial(tasks.stores.localkv(engine).get, "cart:ada")
    yield app.queue("default").peek
    yield app.queue("orders").peek
    for read in (tasks.find, tasks.find_schedules, tasks.unreadable, tasks.sent):
        yield partial(read, engine)
    for call in calls:
        yield partial(tasks.status, engine, call)
        yield partial(tasks.steps, engine, call)
    for model in (tasks.Call, tasks.Schedule, tasks.stores.queue("default").Message):
        yield partial(query, model)


def reads_of_view(view, calls):
    for name in (*vars(FrameMethods), *vars(KeyMethods)):
        if not name.startswith("_"):
            yield getattr(view, name)
    yield view.summary
    yield partial(view.peek, "queue", queue="default")
    yield partial(view.explain, "bob", queue="orders")
    yield lambda: view.dead_letters(queue="default").rows(10)
    for call in calls:
        yield partial(view.explain, call.ref)


def test_a_repeated_read_page_or_frame_compiles_no_statement(app):
    total, calls = send_calls(app)
    addresses = list(crawl(app.engine, every_link=False))
    assert {address.partition("?")[0] for address in addresses} >= PAGES.keys() - {""}

    with qstore.open_view(app.engine) as view, browsing(app.engine) as visit:
        reads = [*reads_of_tasks(app, total, calls), *reads_of_view(view, calls)]
        reads.append(partial(qstore.doctor, app.engine))
        reads += [partial(visit, address) for address in addresses]
        compiled = []
        for read in reads:
            read()
            with compiled_statements() as statements:
                read()
            compiled += [f"{read!r} compiles {statement[:80]!r}" for statement in statements]

    assert not compiled, "\n".join(compiled)
