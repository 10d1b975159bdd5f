"""Compare the contents of tables before and after a call."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.backends import Backend

TABLES = {"transport": ("messages", "groups"), "localkv": ("meta", "kv"), "localqueue": ("meta", "messages")}

Contents = dict[str, list[tuple[Any, ...]]]


def contents(backend: Backend, store: str) -> Contents:
    """Return all rows of a store by table, including the additional columns of a server."""
    return {table: backend.sql(store, f"SELECT t.* FROM {{{table}}} AS t ORDER BY 1") for table in TABLES[store]}


@contextmanager
def unchanged(backend: Backend, *stores: str) -> Iterator[None]:
    """Assert that the body of the `with` statement does not change the tables of the stores."""
    before = {store: contents(backend, store) for store in stores}
    yield
    assert {store: contents(backend, store) for store in stores} == before
