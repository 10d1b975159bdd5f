"""A worker enters `lifespan` before its first message, and leaves it after its last one."""

import asyncio
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar

import pytest
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import sessionmaker

from qstore import AsyncLocalQueueRepository, AsyncWorker, InvalidType, LocalQueueRepository, Tasks, Worker
from tests.support.databases import for_worker
from tests.support.shop import async_engine, cases_of_file_shop

pytestmark = pytest.mark.slow

CLIENT = ContextVar("client", default="no client")


class Application:
    def __init__(self):
        self.seen = []

    @contextmanager
    def lifespan(self):
        self.seen.append("enter")
        token = CLIENT.set("client")
        try:
            yield
        finally:
            CLIENT.reset(token)
            self.seen.append("leave")

    @asynccontextmanager
    async def async_lifespan(self):
        await asyncio.sleep(0)
        with self.lifespan():
            yield

    def handle(self, *_):
        self.seen.append(CLIENT.get())


@pytest.fixture
def app():
    return Application()


def test_each_drain_enters_it(file_shop, app):
    worker = file_shop.worker(app.handle, lifespan=app.lifespan, concurrency=2)
    for _ in range(2):
        file_shop.send("a", "b")
        assert worker.drain() == 2
    assert app.seen == ["enter", "client", "client", "leave"] * 2


def test_run_leaves_it_after_the_last_ack(file_shop):
    waiting = []

    @contextmanager
    def lifespan():
        waiting.append((file_shop.waiting(), file_shop.leased()))
        yield
        waiting.append((file_shop.waiting(), file_shop.leased()))

    file_shop.send("a")
    worker: Worker = file_shop.worker(lambda _: worker.stop(), in_session=False, lifespan=lifespan)
    worker.run()
    assert waiting == [(1, 0), (0, 0)]


def test_after_its_failure_no_message_is_claimed_and_the_worker_can_start_again(file_shop, app):
    divisors = [1, 0]
    file_shop.send("a")
    worker = file_shop.worker(app.handle, lifespan=lambda: nullcontext(1 / divisors.pop()))
    with pytest.raises(ZeroDivisionError):
        worker.drain()
    assert (app.seen, file_shop.leased()) == ([], 0)
    assert worker.drain() == 1


@pytest.mark.parametrize("file_shop", cases_of_file_shop("postgresql"), indirect=True)
def test_it_cannot_suppress_an_error_of_the_worker(file_shop):
    with file_shop.engine.begin() as connection:
        connection.exec_driver_sql(f"DROP TABLE qstore_{file_shop.store}_messages")
    with pytest.raises(Exception, match="messages"):
        file_shop.worker(lambda *_: None, lifespan=lambda: suppress(Exception)).drain()


def test_combined_workers_enter_each_function_once(tmp_path, empty_engine, app):
    place = tmp_path if empty_engine.name == "sqlite" else empty_engine.url
    other = Application()
    with (
        LocalQueueRepository.open(place) as queue,
        LocalQueueRepository.open(place, name="mails") as mails,
        LocalQueueRepository.open(place, name="reports") as reports,
    ):
        parts = (queue, app.lifespan), (mails, app.lifespan), (reports, other.lifespan)
        mails.send("a")
        assert Worker.combine(Worker(each, app.handle, lifespan=it) for each, it in parts).drain() == 1
    assert (app.seen, other.seen) == (["enter", "client", "leave"], ["enter", "leave"])


def test_worker_of_tasks_enters_it_once_for_all_queues(empty_engine, app, awaited):
    metadata, engine = MetaData(), empty_engine
    tasks = Tasks(metadata, queues=["mails", "reports"])
    metadata.create_all(engine)

    @tasks.task(queue="reports")
    def report() -> None:
        app.handle()

    async def drain():
        twin = async_engine(engine.url, engine.name)
        await tasks.worker(async_sessionmaker(for_worker(twin)), lifespan=app.async_lifespan).drain()
        await twin.dispose()

    report.send(engine)
    if awaited:
        asyncio.run(drain())
    else:
        tasks.worker(sessionmaker(for_worker(engine)), lifespan=app.lifespan).drain()
    assert app.seen == ["enter", "client", "leave"]


def test_async_with_enters_it_before_its_block(place, app):
    async def main():
        handled = asyncio.Event()

        async def handle(_):
            app.handle()
            handled.set()

        async with AsyncLocalQueueRepository.open(place) as queue:
            with pytest.raises(ZeroDivisionError):
                async with AsyncWorker(queue, handle, lifespan=lambda: nullcontext(1 / 0)):
                    app.seen.append("block")
            async with AsyncWorker(queue, handle, lifespan=app.async_lifespan):
                assert app.seen == ["enter"]
                await queue.send("a")
                await handled.wait()

    asyncio.run(main())
    assert app.seen == ["enter", "client", "leave"]


def undecorated():
    yield


@pytest.mark.parametrize(
    ("lifespan", "text"),
    [
        (1, "a function without arguments"),
        (Application().lifespan(), "Pass the function uncalled"),
        (undecorated, "add @contextmanager"),
        (lambda app: app.lifespan(), r"found .*\(app\)"),
        (lambda: None, "a context manager as its result"),
        (Application().async_lifespan, "use an async worker"),
    ],
)
def test_bad_lifespan_is_refused(tmp_path, lifespan, text):
    with LocalQueueRepository.open(tmp_path) as queue, pytest.raises(InvalidType, match=text):
        Worker(queue, print, lifespan=lifespan).drain()
