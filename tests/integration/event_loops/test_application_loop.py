"""An async engine that can connect only in the application's event loop, as with the connector of Google Cloud SQL."""

import asyncio
import threading
from concurrent.futures import Future

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, MetaData, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import dashboard, mount
from qstore.backends.postgresql.notifier import QUEUES
from tests.support.dashboard_calls import SAME_ORIGIN, add, call_asgi, contents, counted
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


metadata = MetaData()
stores = mount(metadata, queues=["mail"])

SERVERS = ["postgresql+asyncpg", "postgresql+psycopg"]


class Application:
    def __init__(self, sync, driver):
        self.sync, self.engine = (
            sync,
            create_async_engine(sync.url.set(drivername=driver), poolclass=AsyncAdaptedQueuePool),
        )
        self.refusals, self.connections = 0, set()
        self.queue = stores.localqueue(self.engine, name="mail")
        event.listen(self.engine.sync_engine, "do_connect", self._refuse_other_loops)
        event.listen(self.engine.pool, "connect", lambda connection, _: self.connections.add(connection))
        event.listen(self.engine.pool, "close", lambda connection, _: self.connections.discard(connection))

    def _refuse_other_loops(self, *_):
        if asyncio.get_running_loop() is not self.loop:
            self.refusals += 1
            raise RuntimeError("this connector belongs to another event loop")

    def run(self, function):
        async def main():
            self.loop = asyncio.get_running_loop()
            try:
                await asyncio.wait_for(function(), 30)
            finally:
                await self.engine.dispose()

        asyncio.run(main(), debug=True)  # refuses calls from other threads that are not thread-safe
        assert self.refusals == 1
        assert not self.connections

    def scalar(self, sql):
        with self.sync.connect() as connection:
            return connection.scalar(text(sql))


@pytest.fixture(params=["sqlite+aiosqlite", *map(on_postgresql, SERVERS)])
def application(request, tmp_path):
    with empty_database(request.param.partition("+")[0], tmp_path / "shop.sqlite") as sync:
        metadata.create_all(sync)
        yield Application(sync, request.param)


async def until(condition):
    while not condition():  # noqa: ASYNC110  another thread or process makes the change
        await asyncio.sleep(0.01)


@pytest.mark.exhaustive_if(application="postgresql+psycopg")
def test_the_dashboard_reads_and_writes_in_its_own_threads(application):
    dead = add(stores.localqueue(application.sync, name="mail"), dead="timeout")
    app, threads = dashboard.asgi(application.engine, authorize=lambda _: "write"), set()
    checkups = []
    event.listen(application.engine.sync_engine, "before_execute", lambda *_: threads.add(threading.current_thread()))

    async def browse():
        for address in ("/", "/dead-letters", "/workers"):
            assert (await call_asgi(app, address)).status_code == 200
            app.close()  # must not wait for `doctor` in the loop that `doctor` needs
        await asyncio.to_thread(app.close)
        checkups.append(app._site.checkups.latest())  # an action drops the findings
        form = f"/act?action=redrive&calls={counted('mail', dead=range(10))}"
        answer = await call_asgi(app, form, SAME_ORIGIN, method="POST")
        assert answer.status_code == 303

    application.run(browse)
    assert contents(application.sync, "mail")["messages"] == {dead: "ready"}
    [checkup] = checkups
    assert checkup is not None
    kinds = {each.kind for each in checkup.findings}
    assert "dead letters" in kinds
    assert "cannot be read" not in kinds
    assert threads
    assert threading.current_thread() not in threads


def test_a_waiting_receive_is_woken_and_the_end_of_the_loop_closes_the_watchers_connection(application):
    async def receive():
        waiting = asyncio.ensure_future(application.queue.receive(wait=60))
        await until(lambda: application.refusals and len(application.connections) > 1)
        await application.queue.send("text")
        assert [each.payload for each in await waiting] == ["text"]

    application.run(receive)


@pytest.mark.parametrize("application", ["sqlite+aiosqlite"], indirect=True)
def test_the_end_of_the_loop_closes_no_connection_during_a_poll(application):
    """sqlite3 can crash the process if a connection is closed while another thread executes a statement on it."""
    polling = threading.Event()
    closing = threading.Event()
    was_closed_meanwhile = Future()

    def prolong_first_poll(sql):
        if sql == "PRAGMA data_version" and not polling.is_set():
            polling.set()
            was_closed_meanwhile.set_result(closing.wait(0.5))

    @event.listens_for(application.engine.pool, "connect")
    def trace(connection, _):
        connection.run_async(lambda driver: driver.set_trace_callback(prolong_first_poll))

    event.listen(application.engine.pool, "invalidate", lambda *_: closing.set())

    async def receive():
        while not polling.is_set():
            await application.queue.receive(wait=0.05)

    application.run(receive)
    assert not was_closed_meanwhile.result(30)


@pytest.mark.postgresql
@pytest.mark.parametrize("application", SERVERS, indirect=True)
def test_the_watcher_listens_again_after_its_session_has_ended(application):
    listener = """SELECT max(pid) FROM pg_locks JOIN pg_database AS d ON d.oid = database
        WHERE locktype = 'advisory' AND mode = 'ShareLock' AND datname = current_database()"""

    async def receive():
        waiting = asyncio.ensure_future(application.queue.receive(wait=60))
        await until(lambda: application.scalar(QUEUES.is_held))
        first = application.scalar(listener)
        application.scalar(f"SELECT pg_terminate_backend({first})")
        await until(lambda: application.scalar(listener) not in (None, first))
        await application.queue.send("text")
        assert await waiting

    application.run(receive)
