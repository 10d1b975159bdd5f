"""Programs that use an async store and then end in different ways.

Run `python -m tests.integration.async_scripts END STORE DIRECTORY`.
"""

import asyncio
import logging
import signal
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from qstore import AsyncTransportRepository, Naming, migrate

Store = AsyncTransportRepository[str]
MOUNTED = Naming("qstore_")
KEPT: list[Any] = []
"""Keeps references to objects until the program ends."""


async def opened(directory: str) -> Store:
    return await AsyncTransportRepository.open(f"{directory}/transport.sqlite", event_type=str)


async def host(directory: str) -> Store:
    engine = create_async_engine(f"sqlite+aiosqlite:///{directory}/transport.sqlite")
    await migrate.upgrade_async(engine, naming=MOUNTED)
    KEPT.append(engine)
    return AsyncTransportRepository(engine, event_type=str, naming=MOUNTED)


async def session(directory: str) -> Store:
    await host(directory)
    joined = AsyncSession(KEPT[-1])
    KEPT.append(joined)
    return AsyncTransportRepository(joined, event_type=str, naming=MOUNTED)


async def returns(store: Store) -> None:
    await store.publish("g", "e")


async def fails(store: Store) -> None:
    await store.publish("g", "e")
    raise LookupError("the program's own")


async def exits(store: Store) -> None:
    await store.publish("g", "e")
    sys.exit(3)


async def leaves_calls_under_way(store: Store) -> None:
    KEPT.extend(asyncio.ensure_future(store.publish("g", str(n))) for n in range(20))
    await asyncio.sleep(0)


async def idles(store: Store) -> None:
    await store.publish("g", "e")
    print("ready", flush=True)
    await asyncio.sleep(60)


async def waits_for_messages(store: Store) -> None:
    assert await store.claim("worker", wait=0.1) is None


async def waits(store: Store) -> None:
    """Wait for the write lock, which the test holds."""
    print("ready", flush=True)
    assert sys.stdin.readline() == "locked\n"
    call = asyncio.ensure_future(store.publish("g", "e"))
    await asyncio.sleep(0.2)
    print("waiting", flush=True)
    await call


async def closes_while_it_waits(store: Store) -> None:
    print("ready", flush=True)
    assert sys.stdin.readline() == "locked\n"
    KEPT.append(asyncio.ensure_future(store.publish("g", "e")))
    await asyncio.sleep(0.2)
    print("waiting", flush=True)
    await store.close()


STORES: dict[str, Callable[[str], Awaitable[Store]]] = {each.__name__: each for each in (opened, host, session)}
ENDS: dict[str, Callable[[Store], Awaitable[None]]] = {
    each.__name__: each
    for each in (
        returns,
        fails,
        exits,
        leaves_calls_under_way,
        idles,
        waits_for_messages,
        waits,
        closes_while_it_waits,
    )
}


async def main(end: str, store: str, directory: str) -> None:
    it = await STORES[store](directory)
    KEPT.append(it)
    await ENDS[end](it)


if __name__ == "__main__":
    signal.signal(
        signal.SIGINT, signal.default_int_handler
    )  # Python does not install this handler in a background process
    # On a busy machine, each event loop would warn of slow callbacks.
    logging.getLogger("asyncio").addFilter(lambda record: not str(record.msg).startswith("Executing "))
    asyncio.run(main(*sys.argv[1:]))
