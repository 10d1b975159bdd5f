"""Cases H02, H15, H18 and H38, and forks, with the async repositories.

`test_async_ends` covers H13, and `tests/concurrency/test_async_*` covers H14.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, create_async_engine

from qstore import (
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    LocalKvRepository,
    StoreBusy,
    migrate,
)
from tests.support.backends import MOUNTED
from tests.support.cancelling import open_files, threads, wait_until
from tests.support.hosts import add_begin_recipe
from tests.support.situations import output_of, plain
from tests.support.systems import only_unix


@asynccontextmanager
async def host(directory: Path, *, upgraded: bool = True) -> AsyncIterator[AsyncEngine]:
    """Create an async engine with SQLAlchemy's defaults, as an application does."""
    engine = create_async_engine(f"sqlite+aiosqlite:///{directory / 'host.sqlite'}")
    try:
        if upgraded:
            await migrate.upgrade_async(engine, naming=MOUNTED)
        yield engine
    finally:
        await engine.dispose()


def rows(directory: Path, query: str, file: str = "host.sqlite") -> list[Any]:
    with plain(directory / file) as connection:
        return connection.execute(query).fetchall()


MESSAGES = "SELECT event FROM qstore_transport_messages"


def test_the_trap_is_real_releasing_a_savepoint_commits_on_an_async_engine(tmp_path: Path) -> None:
    insert = text("INSERT INTO qstore_transport_messages (group_id, event) VALUES ('g', '1')")

    async def main() -> None:
        async with host(tmp_path) as engine, engine.connect() as connection:
            await connection.execute(text(MESSAGES))
            async with connection.begin_nested():
                await connection.execute(insert)
            await connection.rollback()

    asyncio.run(main())
    assert rows(tmp_path, MESSAGES) == [("1",)]


@pytest.mark.slow
@pytest.mark.parametrize("before", ["", "SELECT 1", MESSAGES, "INSERT INTO host VALUES (1)"])
@pytest.mark.parametrize("depth", [1, 3])
@pytest.mark.parametrize("kind", [AsyncSession, AsyncConnection])
@pytest.mark.parametrize("recipe", [False, True])
def test_outer_rollback_undoes_what_nested_blocks_have_published(
    kind: type[AsyncSession | AsyncConnection], depth: int, before: str, recipe: bool, tmp_path: Path
) -> None:
    async def main() -> None:
        async with host(tmp_path) as engine:
            if recipe:
                add_begin_recipe(engine.sync_engine)
                await engine.dispose()  # the recipe applies only to new connections
            async with engine.begin() as connection:
                await connection.exec_driver_sql("CREATE TABLE host (x)")
            async with AsyncSession(engine) if kind is AsyncSession else engine.connect() as bind:
                transport = AsyncTransportRepository(bind, event_type=str, naming=MOUNTED)
                kv = AsyncLocalKvRepository(bind, naming=MOUNTED)

                async def nested(levels: int) -> None:
                    async with bind.begin_nested():
                        await transport.publish("g", f"level {levels}")
                        await kv.put(f"level {levels}", b"")
                        if levels > 1:
                            await nested(levels - 1)

                for commits in (False, True):
                    if before:
                        await bind.execute(text(before))
                    await nested(depth)
                    await (bind.commit() if commits else bind.rollback())
                    if not commits:
                        assert rows(tmp_path, MESSAGES) == []
                        assert rows(tmp_path, "SELECT * FROM qstore_localkv_kv") == []
                        assert rows(tmp_path, "SELECT * FROM host") == []
        assert len(rows(tmp_path, MESSAGES)) == depth

    asyncio.run(main())


def test_savepoints_work_with_autocommit_false(tmp_path: Path) -> None:
    async def main() -> None:
        async with host(tmp_path):
            pass
        engine = create_async_engine(
            f"sqlite+aiosqlite:///{tmp_path / 'host.sqlite'}", connect_args={"autocommit": False}
        )
        async with AsyncSession(engine) as session:
            queue = AsyncLocalQueueRepository(session, naming=MOUNTED)
            await queue.send("kept")
            nested = await session.begin_nested()
            await queue.send("undone")
            await nested.rollback()
            await session.commit()
        await engine.dispose()

    asyncio.run(main())
    assert rows(tmp_path, "SELECT payload_data FROM qstore_localqueue_messages") == [("kept",)]


def test_the_trap_is_real_an_update_is_lost_on_an_async_engine(tmp_path: Path) -> None:
    async def main() -> None:
        async with host(tmp_path) as engine:
            await AsyncLocalKvRepository(engine, naming=MOUNTED).put("n", b"0")
            async with AsyncSession(engine) as one, AsyncSession(engine) as other:
                for session in (one, other):
                    await session.execute(text("SELECT value FROM qstore_localkv_kv"))
                for session in (one, other):
                    await session.execute(text("UPDATE qstore_localkv_kv SET value = '1'"))
                    await session.commit()

    asyncio.run(main())
    assert rows(tmp_path, "SELECT value FROM qstore_localkv_kv") == [("1",)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [AsyncSession, AsyncConnection])
def test_store_busy_prevents_a_lost_update(kind: type[AsyncSession | AsyncConnection], tmp_path: Path) -> None:
    async def main() -> None:
        async with host(tmp_path) as engine:
            await AsyncLocalKvRepository(engine, naming=MOUNTED).put("n", b"0")

            def begun() -> Any:
                return AsyncSession(engine) if kind is AsyncSession else engine.connect()

            async with begun() as one, begun() as other:
                stores = [AsyncLocalKvRepository(each, naming=MOUNTED) for each in (one, other)]
                read = [int(await store.get("n") or b"") for store in stores]
                await stores[0].put("n", str(read[0] + 1).encode())
                with pytest.raises(StoreBusy):
                    await stores[1].put("n", str(read[1] + 1).encode())
                await other.rollback()
                await one.commit()
                value = int(await stores[1].get("n") or b"")
                await other.rollback()
                await stores[1].put("n", str(value + 1).encode())
                await other.commit()
            assert await AsyncLocalKvRepository(engine, naming=MOUNTED).get("n") == b"2"

    asyncio.run(main())


WITHOUT = """
import sys
sys.modules[sys.argv[1]] = None
import asyncio, qstore
async def main():
    async with qstore.AsyncTransportRepository.open(sys.argv[2], event_type=str) as transport:
        await transport.publish("g", "e")
        print(await transport.claim("w") is not None)
    try:
        qstore.open_async_engine(sys.argv[2] + "/transport.sqlite")
    except qstore.BackendUnsupported as error:
        print("qstore[async]" in str(error), sys.argv[1] in str(error))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("absent", ["greenlet", "aiosqlite"])
def test_async_stores_on_files_need_no_extra_and_async_engines_name_it(absent: str, tmp_path: Path) -> None:
    assert output_of(WITHOUT, absent, tmp_path) == "True\nTrue True\n"


def test_a_sync_store_works_in_a_running_event_loop(tmp_path: Path) -> None:
    async def main() -> None:
        with LocalKvRepository.open(tmp_path) as kv:
            kv.put("k", b"v")
            assert kv.get("k") == b"v"
            assert list(kv.iter_prefix("")) == [("k", b"v")]

    asyncio.run(main())


def test_an_async_store_can_be_used_in_several_cells_of_a_notebook(tmp_path: Path) -> None:
    """A notebook runs all cells in one event loop, which stops between the cells."""
    loop = asyncio.new_event_loop()
    cells: dict[str, Any] = {}

    async def opens() -> None:
        cells["kv"] = await AsyncLocalKvRepository.open(tmp_path)
        cells["queue"] = await AsyncLocalQueueRepository.open(tmp_path)

    async def uses() -> None:
        await cells["kv"].put("k", b"v")
        cells["walk"] = cells["kv"].iter_prefix("")
        await cells["queue"].send("m")

    async def goes_on() -> None:
        assert [item async for item in cells["walk"]] == [("k", b"v")]
        assert len(await cells["queue"].receive(5)) == 1
        with LocalKvRepository.open(tmp_path) as sync:
            assert sync.get("k") == b"v"

    async def closes() -> None:
        await cells["kv"].close()
        await cells["queue"].close()
        await wait_until(lambda: not threads() and not open_files(tmp_path), "all is closed")

    for cell in (opens, uses, goes_on, closes):
        loop.run_until_complete(cell())
    loop.close()


FORK = """
import asyncio, os, sys, warnings, qstore
warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
loop = asyncio.new_event_loop()
async def opened():
    return await qstore.AsyncTransportRepository.open(sys.argv[1], event_type=str)
transport = loop.run_until_complete(opened())
assert loop.run_until_complete(transport.publish("g", "parent's")) == 1
child = os.fork()
if child == 0:
    async def in_child():
        assert await transport.publish("g", "child's") == 2
        async with qstore.AsyncTransportRepository.open(sys.argv[1], event_type=str) as own:
            assert await own.publish("g", "child's second") == 3
        await transport.close()
    asyncio.run(in_child())
    print("child", flush=True)
    os._exit(0)
_, status = os.waitpid(child, 0)
assert status == 0
assert loop.run_until_complete(transport.publish("g", "parent's second")) == 4
assert loop.run_until_complete(transport.claim("w", 30)).event == "parent's"
loop.run_until_complete(transport.close())
loop.close()
print("parent")
"""


@pytest.mark.slow
@only_unix("fork")
def test_parent_and_child_can_use_an_async_store_after_a_fork(tmp_path: Path) -> None:
    assert output_of(FORK, tmp_path) == "child\nparent\n"
    with plain(tmp_path / "transport.sqlite") as connection:
        assert connection.execute("SELECT count(*) FROM messages").fetchall() == [(4,)]
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_an_async_engine_can_have_its_database_in_memory() -> None:
    """Python's driver lets only the thread that opened such a database read some attributes of its connection."""

    async def main() -> None:
        engine = create_async_engine("sqlite+aiosqlite://")
        async with AsyncSession(engine) as session:
            await migrate.upgrade_async(await session.connection(), naming=MOUNTED)
            kv = AsyncLocalKvRepository(session, naming=MOUNTED)
            await kv.put("key", b"value")
            assert await kv.get("key") == b"value"
            await session.commit()
        await engine.dispose()

    asyncio.run(main())
