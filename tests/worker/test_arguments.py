"""A worker refuses wrong arguments when it is created."""

import functools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from qstore import AsyncTransportRepository, AsyncWorker, InvalidInput, Reject, Retry, TransportRepository, Worker
from tests.support.shop import STORES, Effect, Shop, shop_on
from tests.worker.running import refusal

pytestmark = pytest.mark.slow


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Shop]:
    with shop_on("sqlite", tmp_path, "transport") as shop:
        yield shop


def handler(message: object) -> None:
    """Take a message."""


def session_handler(session: Session, message: object) -> None:
    """Take a session and a message."""


async def async_handler(message: object) -> None:
    """Await something."""


class Service:
    """Its methods are handlers."""

    def handle(self, message: object) -> None:
        """Take a message."""

    async def handle_async(self, message: object) -> None:
        """Await something."""

    def handle_later(self, message: object) -> Iterator[None]:
        """Do nothing until the result is iterated over."""
        yield

    async def handle_later_async(self, message: object) -> AsyncIterator[None]:
        """Do the same as an async generator."""
        yield


def refused(match: str, *arguments: Any, kind: Any = Worker, **named: Any) -> None:
    with pytest.raises(InvalidInput, match=match):
        kind(*arguments, **named)


def test_handler_must_take_the_right_arguments(host: Shop) -> None:
    maker = sessionmaker(host.engine)
    refused(r"takes \(message\), found session_handler\(.*only if you pass session=", host.queue, session_handler)
    refused(r"takes \(session, message\), found handler\(", host.queue, handler, session=maker)
    refused("handler: expected a function, found str", host.queue, "handler")
    Worker(host.queue, functools.partial(session_handler, Session()))
    Worker(host.queue, print)


def test_async_handlers_need_an_async_worker(host: Shop) -> None:
    refused("async function async_handler: use AsyncWorker", host.queue, async_handler)
    engine = create_async_engine(host.engine.url.set(drivername="sqlite+aiosqlite"))
    refused("function handler: use Worker", STORES.transport(engine), handler, kind=AsyncWorker)
    AsyncWorker(STORES.transport(engine), lambda message: async_handler(message))  # noqa: PLW0108  a handler without `async`
    refused("function Service.handle: use Worker", STORES.transport(engine), Service().handle, kind=AsyncWorker)
    refused("function print: use Worker", STORES.transport(engine), print, kind=AsyncWorker)
    AsyncWorker(STORES.transport(engine), Service().handle_async)


def test_generator_is_refused_because_its_messages_would_be_acked_before_it_runs(host: Shop) -> None:
    service = Service()
    refused("remove `yield` from Service.handle_later", host.queue, service.handle_later)
    refused("remove `yield` from Service.handle_later_async", host.queue, service.handle_later_async)
    engine = create_async_engine(host.engine.url.set(drivername="sqlite+aiosqlite"))
    refused("remove `yield`", STORES.transport(engine), service.handle_later_async, kind=AsyncWorker)


def test_queue_must_be_a_repository_of_the_right_kind_on_an_engine(host: Shop) -> None:
    refused(
        "queue: expected TransportRepository or LocalQueueRepository, found LocalKv", STORES.localkv(host.engine), print
    )
    engine = create_async_engine(host.engine.url.set(drivername="sqlite+aiosqlite"))
    queue = STORES.transport(engine)
    assert isinstance(queue, AsyncTransportRepository)
    refused("for this one: AsyncWorker", queue, print)
    refused("for this one: Worker", host.queue, async_handler, kind=AsyncWorker)
    with Session(host.engine) as session:
        refused("found one in your transaction", host.queue.within(session), print)


def test_session_must_be_on_the_database_of_the_queue(host: Shop, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path / 'other.sqlite'}")
    refused("session: expected sessions on the database", host.queue, session_handler, session=sessionmaker(other))
    refused("session: expected a SQLAlchemy sessionmaker", host.queue, session_handler, session=other)
    refused("session: expected a SQLAlchemy sessionmaker", host.queue, session_handler, session=async_sessionmaker())
    with TransportRepository.open(tmp_path / "transport.sqlite") as queue:
        refused("session: expected sessions on", queue, session_handler, session=sessionmaker(host.engine))


@pytest.mark.parametrize("runs_begin", [False, True])
def test_handler_does_not_run_in_a_session_without_transactions(tmp_path: Path, server: str, runs_begin: bool) -> None:
    """Its changes would be committed, even if it fails. After a BEGIN, some drivers would ignore the commit."""
    with shop_on(server, tmp_path, "transport") as shop:
        shop.engine = shop.engine.execution_options(isolation_level="AUTOCOMMIT")
        if runs_begin:
            event.listen(shop.engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        shop.send("a")
        worker = shop.worker(lambda session, _: session.add(Effect(message=1)), max_attempts=1)
        assert "AUTOCOMMIT" in refusal(shop, worker)
        assert shop.effects() == []


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("concurrency", 0), ("concurrency", 1.5), ("visibility", 0), ("timeout", -1), ("max_attempts", 0)),
        *(("grace", float("nan")), ("worker_id", ""), ("worker_id", "__parked__"), ("on_event", 1)),
        *(("retry_delay", "5"), ("retry_delay", -1), ("retry_delay", None)),
    ],
)
def test_settings_have_limits(host: Shop, name: str, value: Any) -> None:
    refused(f"{name}: expected", host.queue, handler, **{name: value})


def test_outcomes_check_their_arguments() -> None:
    refused("delay: expected", kind=Retry, delay=-1)
    refused("reason: expected str", kind=Reject, reason=1)
