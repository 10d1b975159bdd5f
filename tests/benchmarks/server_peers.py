"""Other queues on PostgreSQL: raw SKIP LOCKED, pgqueuer and procrastinate.

Each client has its own connection, and enqueues, dequeues and acks one message after the other. If all messages are
locked by other clients, it tries again.
"""

import asyncio
import warnings
from datetime import timedelta
from importlib import import_module
from typing import Any
from uuid import uuid4

import psycopg
from sqlalchemy import URL

from tests.benchmarks.raw import EVENT
from tests.support import postgres

__all__ = ["Client", "PgQueuer", "Procrastinate", "Raw", "RawBatches", "conninfo"]


def conninfo(url: URL) -> str:
    """Return the URL in the format of psycopg."""
    return url.set(drivername="postgresql").render_as_string(hide_password=False)


class Client:
    """A client. Only one thread uses it at a time."""

    def cycle(self, times: int) -> None:
        """Enqueue, dequeue and ack messages."""
        raise NotImplementedError

    def fill(self, messages: int, groups: int) -> None:
        """Enqueue messages of several groups."""
        raise NotImplementedError

    def claim(self) -> Any:
        """Return a message, or None."""
        raise NotImplementedError

    def ack(self, taken: Any) -> None:
        """Remove a message."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the connection."""


class Raw(Client):
    """SELECT … FOR UPDATE SKIP LOCKED in the order of the ids, without groups."""

    DDL = (
        """CREATE TABLE IF NOT EXISTS raw_messages (
          id BIGSERIAL PRIMARY KEY, event TEXT NOT NULL, locked_by TEXT, lock_expiry DOUBLE PRECISION)""",
        "CREATE INDEX IF NOT EXISTS raw_messages_free ON raw_messages (id) WHERE locked_by IS NULL",
    )
    TAKE = """
        UPDATE raw_messages SET locked_by = %s, lock_expiry = date_part('epoch', clock_timestamp()) + %s
         WHERE id = ANY (ARRAY(
           SELECT id FROM raw_messages WHERE locked_by IS NULL ORDER BY id LIMIT {} FOR UPDATE SKIP LOCKED))
        RETURNING id, event"""

    def __init__(self, url: URL) -> None:
        self._connection = postgres.connect(url)
        for statement in self.DDL:
            self._connection.execute(statement)

    def fill(self, messages: int, groups: int) -> None:
        statement = "INSERT INTO raw_messages (event) SELECT %s FROM generate_series(1, %s)"
        self._connection.execute(statement, (EVENT, messages))

    def cycle(self, times: int) -> None:
        execute = self._connection.execute
        for _ in range(times):
            execute("INSERT INTO raw_messages (event) VALUES (%s) RETURNING id", (EVENT,)).fetchone()
            while (row := execute(self.TAKE.format(1).encode(), ("worker", 30)).fetchone()) is None:
                pass
            execute("DELETE FROM raw_messages WHERE id = %s", (row[0],))

    def close(self) -> None:
        self._connection.close()


class RawBatches(Raw):
    """The same with several messages in each statement."""

    SIZE = 10

    def cycle(self, times: int) -> None:
        execute = self._connection.execute
        for _ in range(max(1, times // self.SIZE)):
            self.fill(self.SIZE, 1)
            while not (rows := execute(self.TAKE.format(self.SIZE).encode(), ("worker", 30)).fetchall()):
                pass
            execute("DELETE FROM raw_messages WHERE id = ANY (%s)", ([id for id, _ in rows],))


class _Awaited(Client):
    """An async client. Its event loop is entered once in each round, not for each message."""

    def __init__(self, url: URL) -> None:
        self._runner = asyncio.Runner()
        self._runner.run(self._open(url))

    def cycle(self, times: int) -> None:
        self._runner.run(self._cycle(times))

    def close(self) -> None:
        self._runner.run(self._close())
        self._runner.close()

    async def _open(self, url: URL) -> None:
        raise NotImplementedError

    async def _cycle(self, times: int) -> None:
        raise NotImplementedError

    async def _close(self) -> None:
        raise NotImplementedError


class PgQueuer(_Awaited):
    """Uses its queries, without the polling of its manager."""

    _connection: psycopg.AsyncConnection

    async def _open(self, url: URL) -> None:
        self._connection = await psycopg.AsyncConnection.connect(conninfo(url), autocommit=True)
        self._queries = import_module("pgqueuer.queries").Queries.from_psycopg_connection(self._connection)
        parameter = import_module("pgqueuer.ports.repository").EntrypointExecutionParameter
        self._entrypoints = {"entry": parameter(concurrency_limit=0)}
        self._manager = uuid4()
        if not await self._queries.schema_is_installed():
            await self._queries.install()

    async def _cycle(self, times: int) -> None:
        for _ in range(times):
            await self._queries.enqueue("entry", EVENT.encode())
            while not (taken := await self._dequeue()):
                pass
            await self._queries.log_jobs([(taken[0], "successful", None)])

    def fill(self, messages: int, groups: int) -> None:
        self._runner.run(self._queries.enqueue(["entry"] * messages, [EVENT.encode()] * messages, [0] * messages))

    async def _dequeue(self) -> list[Any]:
        taken: list[Any] = await self._queries.dequeue(1, self._entrypoints, self._manager, None, timedelta(seconds=30))
        return taken

    async def _close(self) -> None:
        await self._connection.close()


class Procrastinate(_Awaited):
    """Uses its job manager, without the polling of its worker. Finished jobs are deleted."""

    async def _open(self, url: URL) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # from imports of the package
            module = import_module("procrastinate")
        self._jobs = import_module("procrastinate.jobs")
        connector = module.PsycopgConnector(conninfo=conninfo(url), min_size=1, max_size=1)
        self._app = module.App(connector=connector)
        await self._app.open_async()
        if not await self._app.job_manager.check_connection_async():
            await self._app.schema_manager.apply_schema_async()
        self._worker = await self._app.job_manager.register_worker()

    async def _cycle(self, times: int) -> None:
        manager = self._app.job_manager
        for _ in range(times):
            await manager.defer_job_async(self._job(None))
            while (taken := await manager.fetch_job(["queue"], self._worker)) is None:
                pass
            await self._finish(taken)

    def fill(self, messages: int, groups: int) -> None:
        """One group has a lock, as in a benchmark of a busy group."""
        jobs = [self._job("group" if groups == 1 else None) for _ in range(messages)]
        self._runner.run(self._app.job_manager.batch_defer_jobs_async(jobs))

    def claim(self) -> Any:
        return self._runner.run(self._app.job_manager.fetch_job(["queue"], self._worker))

    def ack(self, taken: Any) -> None:
        self._runner.run(self._finish(taken))

    def _job(self, lock: str | None) -> Any:
        return self._jobs.Job(queue="queue", lock=lock, queueing_lock=None, task_name="t", task_kwargs={"event": EVENT})

    async def _finish(self, taken: Any) -> None:
        await self._app.job_manager.finish_job(taken, self._jobs.Status.SUCCEEDED, delete_job=True)

    async def _close(self) -> None:
        await self._app.close_async()
