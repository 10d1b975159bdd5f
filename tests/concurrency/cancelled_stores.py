"""Async repositories of the three stores, opened or mounted in different ways, for tests that cancel calls."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sqlalchemy import AsyncAdaptedQueuePool
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, create_async_engine

from qstore import AsyncLocalKvRepository, AsyncLocalQueueRepository, AsyncTransportRepository
from qstore.backends.sqlite.group_commit import GroupCommit
from tests.support.backends import MOUNTED, Backend, HostBackend, ManualClock

KINDS = ("opened", "host", "connection", "session")
JOINED = ("connection", "session")
STORES = ("transport", "localkv", "localqueue")


class BreakableClock(ManualClock):
    """A clock that the test moves. It can raise an exception."""

    error: type[BaseException] | None = None

    def __call__(self) -> float:
        if self.error is not None:
            raise self.error
        return super().__call__()


@dataclass
class Stores:
    """Repositories, their engines, and a function that ends the application's transaction."""

    files: Backend
    transport: AsyncTransportRepository[str]
    localkv: AsyncLocalKvRepository
    localqueue: AsyncLocalQueueRepository
    engines: dict[str, AsyncEngine | GroupCommit]
    """The engines, or the writer queues of files."""
    end: Callable[[bool], Awaitable[None]] | None = None
    """Commits or rolls back. None if each operation has its own transaction."""
    own: int = 0
    """The number of connections that the application has checked out between two operations."""
    clock: BreakableClock = field(default_factory=BreakableClock)


@asynccontextmanager
async def stores_of(
    kind: str, directory: Path, watch: Callable[[Any], object] = lambda _: None
) -> AsyncIterator[Stores]:
    """Create stores and open them. `watch` is called with each engine before it connects."""
    async with AsyncExitStack() as stack:
        yield await made_stores(kind, directory, stack, watch)


async def made_stores(
    kind: str, directory: Path, stack: AsyncExitStack, watch: Callable[[Any], object] = lambda _: None
) -> Stores:
    """Like `stores_of`, but the stores are closed by the stack."""
    make = _native if kind == "opened" else _host
    return await make(kind, directory, stack, watch)


def files_of(kind: str, directory: Path) -> Backend:
    """Create the files of the stores. Tests read them with plain sqlite3."""
    files = Backend(directory) if kind == "opened" else HostBackend(directory)
    for store in STORES:
        files.make(store)
    return files


async def _native(kind: str, directory: Path, stack: AsyncExitStack, watch: Callable[[Any], object]) -> Stores:
    files = files_of(kind, directory)
    stack.callback(files.close)
    clock = BreakableClock()
    transport = await stack.enter_async_context(AsyncTransportRepository.open(directory, event_type=str, clock=clock))
    localkv = await stack.enter_async_context(AsyncLocalKvRepository.open(directory, clock=clock))
    localqueue = await stack.enter_async_context(AsyncLocalQueueRepository.open(directory, clock=clock))
    repositories: dict[str, Any] = {"transport": transport, "localkv": localkv, "localqueue": localqueue}
    writers = {store: repository._sync._database._database.writer for store, repository in repositories.items()}
    for writer in writers.values():
        watch(writer)
    return Stores(files, transport, localkv, localqueue, writers, clock=clock)


async def _host(kind: str, directory: Path, stack: AsyncExitStack, watch: Callable[[Any], object]) -> Stores:
    files = files_of(kind, directory)
    stack.callback(files.close)
    clock = BreakableClock()
    # the default since SQLAlchemy 2.0.38; it counts the connections in use
    engine = create_async_engine(f"sqlite+aiosqlite:///{directory / 'host.sqlite'}", poolclass=AsyncAdaptedQueuePool)
    stack.push_async_callback(engine.dispose)
    watch(engine)
    bind: AsyncEngine | AsyncConnection | AsyncSession = engine
    end: Callable[[bool], Awaitable[None]] | None = None
    if kind == "connection":
        connection = bind = await stack.enter_async_context(engine.connect())
        end = _ending(connection)
    elif kind == "session":
        session = bind = await stack.enter_async_context(AsyncSession(engine))
        end = _ending(session)
    return Stores(
        files,
        AsyncTransportRepository(bind, event_type=str, naming=MOUNTED, clock=clock),
        AsyncLocalKvRepository(bind, naming=MOUNTED, clock=clock),
        AsyncLocalQueueRepository(bind, naming=MOUNTED, clock=clock),
        dict.fromkeys(STORES, engine),
        end,
        own=1 if kind == "connection" else 0,
        clock=clock,
    )


def _ending(host: AsyncConnection | AsyncSession) -> Callable[[bool], Awaitable[None]]:
    async def end(commit: bool) -> None:
        await (host.commit() if commit else host.rollback())

    return end
