"""One application with each task queue of the section `tasks`.

It has two tasks. `nothing` does nothing, and `row` adds an ORM row. Each appends the time at which it ran to a file.
The `row` of a peer ends with a commit, and qstore has `committing` for that. For the section `limits`, qstore and
pgqueuer also have `limited`, which is `row` under a concurrency limit.
"""

import asyncio
import os
import struct
import time
import warnings
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from sqlalchemy import URL, MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.benchmarks.models import Row
from tests.benchmarks.server_peers import conninfo

__all__ = ["CONCURRENCY", "Application", "AsyncQstore", "Huey", "PgQueuer", "Procrastinate", "Qstore"]

CONCURRENCY = 16
AT_ONCE = 2
POOL = CONCURRENCY + 4
TIME = struct.Struct("d")


class Application:
    """A sync application. The sender and the worker each create one, with the same arguments."""

    concurrency = CONCURRENCY
    committing_task = "row"
    """The name of the task that adds a row, and commits it."""

    def __init__(self, url: URL, directory: Path) -> None:
        self.url, self.directory = url, directory
        self.engine = create_engine(url, pool_size=POOL)
        self.sessions = sessionmaker(self.engine)
        self._times = os.open(directory / "times", os.O_RDWR | os.O_APPEND | os.O_CREAT)

    def install(self) -> None:
        """Create the tables of the queue."""

    def send(self, session: Any, task: str, calls: int) -> Any:
        """Send calls, in the session's transaction if the queue can."""
        raise NotImplementedError

    def work(self) -> None:
        """Run a worker until the process is killed."""
        raise NotImplementedError

    def request(self, *, rows: int = 0, task: str = "nothing", calls: int = 0) -> None:
        """Add rows and send calls in one transaction."""
        with self.sessions.begin() as session:
            session.add_all(Row(number=1) for _ in range(rows))
            session.flush()
            if calls:
                self.send(session, task, calls)

    def note_call(self) -> None:
        os.write(self._times, TIME.pack(time.monotonic()))

    def calls(self) -> int:
        """Return how many calls have run."""
        return os.fstat(self._times).st_size // TIME.size

    def times(self) -> list[float]:
        """Return when each call ran."""
        return sorted(each for (each,) in TIME.iter_unpack(os.pread(self._times, self.calls() * TIME.size, 0)))

    def close(self) -> None:
        os.close(self._times)
        self.engine.dispose()

    def _add_row(self) -> None:
        self.request(rows=1)
        self.note_call()


class AsyncApplication(Application):
    """An application on asyncpg or aiosqlite."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)
        driver = {"postgresql": "postgresql+asyncpg", "sqlite": "sqlite+aiosqlite"}[self.engine.name]
        self.async_engine = create_async_engine(url.set(drivername=driver), pool_size=POOL)
        self.async_sessions = async_sessionmaker(self.async_engine)
        self.runner = asyncio.Runner()

    def request(self, *, rows: int = 0, task: str = "nothing", calls: int = 0) -> None:
        self.runner.get_loop().run_until_complete(self._request(rows, task, calls))

    def close(self) -> None:
        self.runner.run(self.async_engine.dispose())
        self.runner.close()
        super().close()

    async def _request(self, rows: int, task: str = "", calls: int = 0) -> None:
        async with self.async_sessions.begin() as session:
            session.add_all(Row(number=1) for _ in range(rows))
            await session.flush()
            if calls:
                await self.send(session, task, calls)


def _send(task: Any, session: Any, calls: int) -> Any:
    return task.send(session) if calls == 1 else task.send_many(session, [{}] * calls)


class Qstore(Application):
    """`Tasks` with its defaults. The row of `row` commits with the ack."""

    committing_task = "committing"

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)

        def nothing() -> None:
            self.note_call()

        def row(session: Session) -> None:
            session.add(Row(number=1))
            self.note_call()

        def committing(session: Session) -> None:
            session.add(Row(number=1))
            session.commit()
            self.note_call()

        self._metadata = MetaData()
        self._tasks = qstore.Tasks(self._metadata)
        self._by_name = {"nothing": self._tasks.task(nothing), "row": self._tasks.task(row)}
        self._by_name["committing"] = self._tasks.task(committing)
        self._by_name["limited"] = self._tasks.task(row, name="limited", limit=qstore.Limit(at_once=AT_ONCE))

    def install(self) -> None:
        self._metadata.create_all(self.engine)

    def send(self, session: Session, task: str, calls: int) -> None:
        _send(self._by_name[task], session, calls)

    def work(self) -> None:
        self._tasks.worker(self.sessions, concurrency=self.concurrency).run()


class AsyncQstore(AsyncApplication):
    """The same with async tasks."""

    committing_task = "committing"

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)

        async def nothing() -> None:
            self.note_call()

        async def row(session: AsyncSession) -> None:
            session.add(Row(number=1))
            self.note_call()

        async def committing(session: AsyncSession) -> None:
            session.add(Row(number=1))
            await session.commit()
            self.note_call()

        self._metadata = MetaData()
        self._tasks = qstore.Tasks(self._metadata)
        self._by_name = {"nothing": self._tasks.task(nothing), "row": self._tasks.task(row)}
        self._by_name["committing"] = self._tasks.task(committing)

    def install(self) -> None:
        self._metadata.create_all(self.engine)

    async def send(self, session: AsyncSession, task: str, calls: int) -> None:
        await _send(self._by_name[task], session, calls)

    def work(self) -> None:
        self.runner.run(self._tasks.worker(self.async_sessions, concurrency=CONCURRENCY).run())


class PgQueuer(AsyncApplication):
    """On asyncpg and uvloop, as its own command runs it. The row has a transaction of its own."""

    has_limit = False
    """Whether the worker has the task `limited`. A limit can change how it claims the other tasks."""

    def install(self) -> None:
        async def install() -> None:
            async with self.async_sessions.begin() as session:
                await (await self._queries(session)).install()

        self.runner.run(install())

    async def send(self, session: AsyncSession, task: str, calls: int) -> None:
        await (await self._queries(session)).enqueue([task] * calls, [b"{}"] * calls, [0] * calls)

    def work(self) -> None:
        async def nothing(_call: object) -> None:
            self.note_call()

        async def row(_call: object) -> None:
            await self._request(rows=1)
            self.note_call()

        async def work() -> None:
            module, connection = import_module("pgqueuer"), await import_module("asyncpg").connect(conninfo(self.url))
            worker = module.PgQueuer(module.AsyncpgDriver(connection))
            worker.entrypoint("nothing")(nothing)
            worker.entrypoint("row")(row)
            if self.has_limit:
                worker.entrypoint("limited", concurrency_limit=AT_ONCE)(row)
            largest_batch = self.concurrency // 2
            await worker.run(batch_size=largest_batch, max_concurrent_tasks=self.concurrency)

        import_module("uvloop").run(work())

    async def _queries(self, session: AsyncSession) -> Any:
        connection = await (await session.connection()).get_raw_connection()
        if "queries" not in connection.info:
            module = import_module("pgqueuer")
            connection.info["queries"] = module.Queries(module.AsyncpgDriver(connection.driver_connection))
        return connection.info["queries"]


class Procrastinate(Application):
    """With sync tasks. The row has a transaction of its own."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # from imports of the package
            module = import_module("procrastinate")
        self._app = module.App(connector=module.PsycopgConnector(conninfo=conninfo(url)))
        self._app.task(name="nothing")(self.note_call)
        self._app.task(name="row")(self._add_row)

    def install(self) -> None:
        self._app.open().schema_manager.apply_schema()

    def send(self, session: Session, task: str, calls: int) -> None:
        connection = session.connection().connection.driver_connection
        self._app.tasks[task].configure(connection=connection).batch_defer(*[{}] * calls)

    def work(self) -> None:
        self._app.run_worker(concurrency=CONCURRENCY)

    def close(self) -> None:
        self._app.close()
        super().close()


class Huey(Application):
    """With threads, in a file of its own. A send commits separately, and a call is deleted before it runs."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)
        self._huey = import_module("huey").SqliteHuey(filename=str(directory / "huey.sqlite"), fsync=True)
        functions: dict[str, Callable[[], None]] = {"nothing": self.note_call, "row": self._add_row}
        self._by_name = {name: self._huey.task(name=name)(function) for name, function in functions.items()}

    def send(self, session: Session, task: str, calls: int) -> None:
        for _ in range(calls):
            self._by_name[task]()

    def work(self) -> None:
        self._huey.create_consumer(workers=CONCURRENCY, max_delay=1).run()  # by default, it sleeps up to 10 s

    def close(self) -> None:
        self._huey.storage.close()
        super().close()
