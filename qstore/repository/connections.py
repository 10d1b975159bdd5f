"""Functions that tell what a repository runs on, or run it on another transaction or pool."""

from collections.abc import Callable
from copy import copy
from typing import Any, cast

from sqlalchemy import ClauseElement, Connection, Engine

from qstore.backends.aio.database import AsyncDriverDatabase, async_engine_database
from qstore.backends.backend import backend_of
from qstore.backends.binding import CallerTransactionDatabase, engine_database
from qstore.backends.database.database import Database
from qstore.backends.database.errors import opened_path
from qstore.backends.database.together import (
    AfterWriteDatabase,
    AwaitingDatabase,
    BeforeWriteDatabase,
    JoinedStoreDatabase,
)
from qstore.backends.database.transaction import Transaction
from qstore.backends.sqlite.driver_thread import AiosqliteThreadDatabase
from qstore.backends.sqlite.probe import on_turso
from qstore.compat.sqlalchemy.greenlets import greenlet_spawn
from qstore.repository.base import AsyncRepository, Repository

Join = Callable[[Any], Any]
"""A function that takes a repository, and returns a sync repository of the same store in one given transaction."""


def begin_writing(repository: Repository[Any] | AsyncRepository) -> object:
    """On SQLite, take the write lock for the caller's transaction. With an async repository, that is awaitable.

    A transaction that has read first cannot wait for the lock, and cannot write after any other commit.
    """
    database = _sync_of(repository)._database
    if database.dialect != "sqlite":
        return None
    return database.write(lambda _: None)


def joins_transaction(repository: Repository[Any] | AsyncRepository) -> bool:
    """Whether the operations of a repository are part of the caller's transaction."""
    return _sync_of(repository)._database.is_callers


def needs_dedicated_pool(repository: Repository[Any] | AsyncRepository) -> bool:
    """Whether the operations of a repository can have to wait for connections that the application uses."""
    if isinstance(repository, AsyncRepository):
        owns_engine = repository._close is not None
    else:
        owns_engine = repository._engine is not None
    return not owns_engine and not _is_opened_file(engine_behind(repository))


def engine_behind(repository: Repository[Any] | AsyncRepository) -> Engine:
    """Return the sync engine of a repository. In a caller's session, it is the engine that writes to the store."""
    return _sync_of(repository)._database.engine


def write_to_store(repository: Repository[Any] | AsyncRepository) -> ClauseElement:
    """Return the statement for which `Session.get_bind` chooses the engine of a store."""
    return _sync_of(repository)._context.write_to_store


def with_dedicated_pool[AnyRepository: Repository[Any] | AsyncRepository](
    repository: AnyRepository, *, shared_with: AnyRepository | None = None
) -> AnyRepository:
    """Return a copy of a repository that has its own pool, so that it never waits for the application's connections.

    The copy connects at its first call. Closing it closes only its own connections. To share one pool between several
    copies for the same engine, pass an earlier copy as `shared_with`. With aiosqlite, each operation is one round trip
    to a thread of the driver.
    """
    engine = engine_behind(repository)
    if _is_opened_file(engine):
        copied = on_engine(repository, engine)
        _sync_of(copied)._stays_open = True
        return copied
    if shared_with is None:
        engine = backend_of(engine).new_dedicated_pool(engine).engine_like(engine)
    else:
        engine = engine_behind(shared_with)
    copied = on_engine(repository, engine)
    if not isinstance(copied, AsyncRepository):
        _sync_of(copied)._engine = engine
        return copied
    if engine.driver == "aiosqlite":
        copied._sync._database = AsyncDriverDatabase(AiosqliteThreadDatabase(engine, copied._sync._database.context))
    database: Any = copied._sync._database
    pool = engine.pool

    async def close() -> None:
        await database.finish()
        await greenlet_spawn(database.dispose)
        await greenlet_spawn(pool.dispose)  # closing a repository that shares the pool can have replaced it

    copied._close = close
    return copied


def on_engine[AnyRepository: Repository[Any] | AsyncRepository](
    repository: AnyRepository, engine: Engine
) -> AnyRepository:
    """Return a copy of a repository on an engine that only qstore uses. Closing the copy closes no connection."""
    sync = copy(_sync_of(repository))
    context = sync._database.context
    sync._operations = sync._modules[engine.name]
    sync._engine = None
    sync._stays_open = False
    if not isinstance(repository, AsyncRepository):
        sync._database = engine_database(engine, context)
        return cast(AnyRepository, sync)
    sync._database = async_engine_database(engine, context)
    twin = copy(repository)
    twin._sync = sync
    twin._close = None
    return cast(AnyRepository, twin)


def _is_opened_file(engine: Engine) -> bool:
    """Whether qstore manages the connections to the engine's file, so that a second pool would be of no use."""
    return opened_path(engine) is not None or on_turso(engine.url)


def on_connection(repository: Repository[Any] | AsyncRepository, connection: Connection) -> Any:
    """Return the sync repository of a store on a connection to its database. An async driver needs a greenlet."""
    sync = copy(_sync_of(repository))
    sync._database = CallerTransactionDatabase(connection, sync._database.context)
    sync._engine = None
    return sync


def followed_by[AnyRepository: Repository[Any] | AsyncRepository](
    repository: AnyRepository, then: Callable[[Transaction], object]
) -> AnyRepository:
    """Return a copy of a repository on an engine that calls `then` with the transaction after each write.

    `then` runs before the commit, and can write to other stores with `in_transaction_of`. On SQLite, it may run in
    another thread.
    """
    return _on_database(repository, AfterWriteDatabase(_sync_of(repository)._database, then))


def preceded_by[AnyRepository: Repository[Any] | AsyncRepository](
    repository: AnyRepository, first: Callable[[Transaction], object]
) -> AnyRepository:
    """As `followed_by`, but the function runs before each write."""
    return _on_database(repository, BeforeWriteDatabase(_sync_of(repository)._database, first))


def _on_database[AnyRepository: Repository[Any] | AsyncRepository](
    repository: AnyRepository, database: Database
) -> AnyRepository:
    sync = copy(_sync_of(repository))
    sync._database = database
    if not isinstance(repository, AsyncRepository):
        return cast(AnyRepository, sync)
    twin = copy(repository)
    twin._sync = sync
    return cast(AnyRepository, twin)


def awaiting(repository: Repository[Any] | AsyncRepository) -> Any:
    """Return a repository that sync code can call.

    A sync repository is returned unchanged. For an async repository, the result awaits each operation, so it must be
    used inside `greenlet_spawn`.
    """
    if not isinstance(repository, AsyncRepository):
        return repository
    sync = copy(repository._sync)
    sync._database = AwaitingDatabase(sync._database)
    return sync


def in_transaction_of(
    repository: Repository[Any] | AsyncRepository, transaction: Transaction, *, is_optional: bool = False
) -> Any:
    """Return a sync copy of a repository whose operations run in the open transaction of another store.

    Both stores must be in the same database. With `is_optional`, the rest of the transaction waits only briefly for
    locks, because the caller can do without these operations.
    """
    sync = copy(_sync_of(repository))
    sync._database = JoinedStoreDatabase(sync._database, transaction, is_optional=is_optional)
    return sync


def in_one_transaction(repository: Repository[Any] | AsyncRepository, work: Callable[[Join], Any]) -> Any:
    """Call `work` in a new transaction of a repository on an engine. For an async repository, await the result.

    `work` gets a `Join`, with which it can use any store of this database in the transaction. On SQLite, it may run in
    another thread.
    """

    def run(tx: Transaction) -> Any:
        with tx.atomic():
            return work(lambda other: in_transaction_of(other, tx))

    return _sync_of(repository)._database.write(run)


def read_in(repository: Repository[Any] | AsyncRepository, operation: Callable[[Transaction], object]) -> Any:
    """Run an operation that only reads. For an async repository, await the result."""
    return _sync_of(repository)._database.read(operation)


def store_identity(repository: Repository[Any] | AsyncRepository) -> object:
    """Return a value that is equal for the repositories of one store on one engine."""
    database = _sync_of(repository)._database
    return database.engine, database.context.names


def end_silent_calls(repository: Repository[Any] | AsyncRepository, seconds: float) -> int:
    """Break the connections on which a statement of a repository has had no answer from the server for `seconds`.

    Returns the number of these connections. Their calls fail with a connection error, and later calls use new
    connections. This function does not block, and any thread can call it. It never breaks a caller's transaction. From
    its second call on, it also ends unanswered pings of the engine's `pool_pre_ping`. The operation that waited for
    such a ping then goes on.
    """
    return _sync_of(repository)._database.end_silent_calls(seconds)


def _sync_of(repository: Repository[Any] | AsyncRepository) -> Repository[Any]:
    return repository._sync if isinstance(repository, AsyncRepository) else repository
