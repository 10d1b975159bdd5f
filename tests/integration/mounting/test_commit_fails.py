"""Commits that fail. Without a write-ahead log, a single reader can make a commit fail."""

import asyncio
from pathlib import Path
from shutil import copyfile

import pytest
from sqlalchemy import event
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import BackendUnsupported, Event, StoreBusy, write_session
from tests.integration.host_modes import BINDS, MODES, OPERATIONS, STORES, Base, Template, host_database, make_template
from tests.support import write_lock
from tests.support.situations import host_engine, reader_open

pytestmark = pytest.mark.slow

HOSTS_OWN = [name for name in MODES if name != "open_engine"]  # open_engine always uses a write-ahead log
each_mode = pytest.mark.parametrize("mode", HOSTS_OWN)
PATIENCE = 50


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Template:
    return make_template(tmp_path_factory.mktemp("template"))


@pytest.mark.parametrize(
    ("mode", "operation"),
    [*((mode, "publish") for mode in HOSTS_OWN), *(("recipe", other) for other in OPERATIONS if other != "publish")],
)
def test_a_failed_commit_leaves_no_open_transaction_in_the_pool(
    mode: str, operation: str, template: Template, tmp_path: Path
) -> None:
    """Otherwise the next transaction on that connection, for example a retry, would commit both changes."""
    with host_database(tmp_path, mode, "Connection", template, patience=PATIENCE) as host:
        host.bind.close()
        host.bind = host.engine
        before = host.stored()
        with reader_open(host.path), pytest.raises(StoreBusy):
            OPERATIONS[operation](host)
        assert write_lock.is_free(host.path)
        with host.engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO orders VALUES ('order')")
        assert host.stored() == before
        OPERATIONS[operation](host)
        assert host.stored() != before


@each_mode
def test_a_failed_commit_of_a_write_session_leaves_no_open_transaction_in_the_pool(
    mode: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, "Connection", template, patience=PATIENCE) as host:
        host.bind.close()
        before = host.stored()

        def work() -> None:
            with write_session(host.engine) as session:
                STORES.transport(session).publish("new", Event(kind="new"))

        with reader_open(host.path), pytest.raises((StoreBusy, OperationalError)):
            work()
        assert write_lock.is_free(host.path)
        work()
        assert len(host.stored()["qstore_transport_messages"]) == len(before["qstore_transport_messages"]) + 1


@each_mode
@pytest.mark.parametrize("bind", BINDS)
def test_the_application_can_repeat_a_failed_commit(mode: str, bind: str, template: Template, tmp_path: Path) -> None:
    """The application gets the driver's error. Its rows and those of qstore are still in the transaction."""
    if MODES[mode].commits_at_once:
        pytest.skip("each operation commits in this mode")
    with host_database(tmp_path, mode, bind, template, patience=PATIENCE) as host:
        before = host.stored()
        driver = (host.bind if bind == "Connection" else host.bind.connection()).connection.driver_connection
        host.order()
        OPERATIONS["publish"](host)
        with reader_open(host.path), pytest.raises(OperationalError):
            host.bind.commit()
        assert driver.in_transaction
        driver.rollback()
        assert (host.orders(), host.stored()) == ([], before)


def test_a_write_is_refused_if_the_driver_ignores_commits(template: Template, tmp_path: Path) -> None:
    """Before, the write was lost, and its connection kept the write lock."""
    copyfile(template.path, path := tmp_path / "host.sqlite")
    engine = host_engine(path, connect_args={"autocommit": True})
    with pytest.raises(BackendUnsupported, match="autocommit=True"):
        STORES.localkv(engine).put("taken", b"new")
    with Session(engine) as session, pytest.raises(BackendUnsupported, match="autocommit=True"):
        STORES.localkv(session).put("taken", b"new")
    with pytest.raises(BackendUnsupported, match="autocommit=True"), write_session(engine):
        pass
    assert STORES.localkv(engine).get("taken") == b"old"
    assert write_lock.is_free(path)
    engine.dispose()


def test_an_async_write_is_refused_if_the_driver_ignores_commits(template: Template, tmp_path: Path) -> None:
    copyfile(template.path, path := tmp_path / "host.sqlite")

    async def write() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}", connect_args={"autocommit": True})
        for _ in range(2):
            with pytest.raises(BackendUnsupported, match="autocommit=True"):
                await STORES.localkv(engine).put("taken", b"new")
        async with AsyncSession(engine) as session:
            with pytest.raises(BackendUnsupported, match="autocommit=True"):
                await STORES.localkv(session).put("taken", b"new")
        assert await STORES.localkv(engine).get("taken") == b"old"
        await engine.dispose()

    asyncio.run(write())
    assert write_lock.is_free(path)


IGNORES_COMMITS = {"autocommit": True, "isolation_level": None}
each_beginning = pytest.mark.parametrize("begun_by", ["BEGIN recipe", "savepoint"])


@each_beginning
def test_a_write_in_an_open_transaction_is_refused_if_the_driver_ignores_commits(
    template: Template, tmp_path: Path, begun_by: str
) -> None:
    copyfile(template.path, path := tmp_path / "host.sqlite")
    engine = host_engine(path, connect_args=IGNORES_COMMITS)
    with Session(engine) as session:
        _begin(session, begun_by)
        with pytest.raises(BackendUnsupported, match="autocommit=True"):
            STORES.localkv(session).put("taken", b"new")
        assert STORES.localkv(session).get("taken") == b"old"
    assert write_lock.is_free(path)
    engine.dispose()


@each_beginning
def test_an_async_write_in_an_open_transaction_is_refused_if_the_driver_ignores_commits(
    template: Template, tmp_path: Path, begun_by: str
) -> None:
    copyfile(template.path, path := tmp_path / "host.sqlite")

    async def write() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}", connect_args=IGNORES_COMMITS)
        async with AsyncSession(engine) as session:
            await session.run_sync(_begin, begun_by)
            with pytest.raises(BackendUnsupported, match="autocommit=True"):
                await STORES.localkv(session).put("taken", b"new")
            assert await STORES.localkv(session).get("taken") == b"old"
        assert write_lock.is_free(path)
        await engine.dispose()

    asyncio.run(write())


def _begin(session: Session, begun_by: str) -> None:
    """Let the driver be in a transaction before qstore's first statement."""
    if begun_by == "savepoint":
        session.begin_nested()
    else:
        event.listen(session.get_bind(), "begin", lambda connection: connection.exec_driver_sql("BEGIN"))


def test_async_savepoints_work_in_memory_with_autocommit_false() -> None:
    """Only the driver's own thread can read the setting of such a connection."""

    async def write() -> None:
        engine = create_async_engine("sqlite+aiosqlite://", connect_args={"autocommit": False})
        async with engine.connect() as connection:
            await connection.run_sync(Base.metadata.create_all)
            await connection.commit()
            kv = STORES.localkv(connection)
            async with connection.begin_nested():
                await kv.put("key", b"value")
            assert await kv.get("key") == b"value"
            await connection.rollback()
            assert await kv.get("key") is None
        await engine.dispose()

    asyncio.run(write())
