"""SQLAlchemy engines on one SQLite file, with the settings of every store."""

from typing import Any

from sqlalchemy import URL, Connection, Engine, Pool, QueuePool, create_engine, event

from qstore.backends.database.fork import renew_pool_after_fork
from qstore.backends.sqlite.file import Durability, StoreFile, shared_file
from qstore.backends.sqlite.probe import check_version
from qstore.errors import InvalidInput


def create(path: str, *, read_only: bool, durability: Durability, fair: bool, exists: bool = False) -> Engine:
    """Create an engine on one file, given by its absolute path. The file is opened with the first connection.

    `exists`: use only the file that exists now, and never create another file at its path.
    """
    check_version(lambda: path)
    return engine_on(shared_file(path, read_only=read_only, durability=durability, fair=fair, exists=exists))


def engine_on(file: StoreFile, *, pool: type[Pool] = QueuePool) -> Engine:
    """Create an engine whose connections `file` opens."""
    engine = create_engine(
        URL.create(file.driver, database=file.path),
        creator=file.connect,
        poolclass=pool,
        execution_options={"qstore_file": file},
    )
    prepare(engine, file)
    return engine


def prepare(engine: Engine, file: StoreFile) -> None:
    """Make a new engine check its file, close the stores' connections with its own, and survive a fork."""
    event.listen(engine.pool, "checkout", lambda *_: file.check())
    event.listen(engine, "savepoint", _begin_before_savepoint)
    event.listen(engine, "engine_disposed", lambda _: file.close())
    renew_pool_after_fork(engine, before=file.close_idle, forget=file.forget_connections)


def refuse_memory(database: str | None) -> None:
    """Raise InvalidInput for a database in memory, because each connection would have a separate database."""
    if not database or database == ":memory:" or database.startswith("file:"):
        raise InvalidInput(
            "target",
            f"expected the path of a file, found {database or 'no path'!r}. In memory, each connection would have its"
            " own database. For a temporary store, use a file in tempfile.TemporaryDirectory()",
        )


def _begin_before_savepoint(connection: Connection, _name: str) -> None:
    """Begin a transaction before a savepoint. Otherwise the end of the savepoint would commit.

    Python's driver begins a transaction only before the first INSERT, UPDATE or DELETE.
    """
    driver: Any = connection.connection.driver_connection
    if not driver.in_transaction:
        connection.exec_driver_sql("BEGIN")
