"""Open and call the sync and the async version of a repository in the same way."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, open_async_engine, open_engine
from tests.support.awaiting import EventLoop
from tests.support.backends import TWINS

KINDS: dict[str, Any] = {
    "transport": TransportRepository,
    "localkv": LocalKvRepository,
    "localqueue": LocalQueueRepository,
}
each_twin = pytest.mark.parametrize("twin", ["sync", "async"])


@contextmanager
def opened(twin: str, store: str, target: object, **arguments: Any) -> Iterator[Any]:
    """Open a store's repository with `with` or `async with`."""
    if twin == "sync":
        with KINDS[store].open(target, **arguments) as repository:
            yield repository
        return
    with closing(EventLoop()) as loop:
        opening = TWINS[KINDS[store]].open(target, **arguments)
        repository = loop.run(opening.__aenter__())
        try:
            yield loop.sync(repository)
        finally:
            loop.run(opening.__aexit__(None, None, None))


@contextmanager
def on_engine(twin: str, store: str, path: Path, *, read_only: bool = False, **arguments: Any) -> Iterator[Any]:
    """Return a store's repository and its engine, which qstore opened."""
    if twin == "sync":
        engine = open_engine(path, read_only=read_only)
        try:
            yield KINDS[store](engine, **arguments), engine
        finally:
            engine.dispose()
        return
    with closing(EventLoop()) as loop:
        async_engine = open_async_engine(path, read_only=read_only)
        engine = open_engine(path, read_only=read_only)
        try:
            yield loop.sync(TWINS[KINDS[store]](async_engine, **arguments)), engine
        finally:
            engine.dispose()
            loop.run(async_engine.dispose())


@contextmanager
def store_connection(engine: Engine) -> Iterator[sqlite3.Connection]:
    """Return the connection that the store's next operation on this engine will use."""
    writer = engine.get_execution_options()["qstore_file"].writer
    cursor = writer.acquire()
    try:
        yield cursor.connection
    finally:
        writer.release(cursor)
