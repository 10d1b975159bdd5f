"""Opens the localkv of a back end at its first use. On a server, the back ends of a process share it."""

import os
import threading
from weakref import WeakValueDictionary, finalize

from sqlalchemy import URL

from qstore.backends import servers
from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import Target, of_store
from qstore.localkv import LocalKvRepository
from qstore.repository.open_store import open_store

POOL_SIZE = 5


class LazyStore:
    """A localkv that stays open for as long as a back end refers to this object. The libraries never close one."""

    def __init__(self, target: Target, url: URL, durability: Durability, pool_size: int) -> None:
        self._target = target  # a relative path is resolved at the first use
        self._url = url
        self._durability = durability
        self._pool_size = pool_size
        self._kv: LocalKvRepository | None = None
        self._opening: dict[int, threading.Lock] = {}
        """By process id, and made at the first use: `gunicorn --preload` forks and then lets gevent patch locks."""
        self._error: Exception | None = None
        self._finalizer: finalize[[], LazyStore] | None = None

    @property
    def is_closed_for_exit(self) -> bool:
        """Whether the repository was closed because the process exits."""
        return self._finalizer is not None and not self._finalizer.alive

    @property
    def kv(self) -> LocalKvRepository:
        """The repository. Callers that have waited for a failed attempt to open it get the error of that attempt."""
        if self._kv is not None:
            return self._kv
        earlier_error = self._error
        with self._opening.setdefault(os.getpid(), threading.Lock()):
            if self._kv is not None:
                return self._kv
            if self._error is not None and self._error is not earlier_error:
                raise self._error
            try:
                self._kv = self._open()
            except Exception as error:
                self._error = error
                raise
            self._error = None
            return self._kv

    def _open(self) -> LocalKvRepository:
        if not servers.is_of_server(self._url):
            kv = LocalKvRepository.open(self._target, durability=self._durability)
            self._finalizer = finalize(self, kv.close)
            return kv
        # This creates no table, because autogenerate would then leave the table out of the application's revision.
        engine = open_store(
            "localkv", self._url, create=False, durability=self._durability, fair=True, pool_size=self._pool_size
        )
        kv = LocalKvRepository(engine)  # as on an application's engine, locks get a few connections of their own
        finalize(self, engine.dispose)
        self._finalizer = finalize(self, kv.close)
        return kv


_on_servers: WeakValueDictionary[tuple[URL, int], LazyStore] = WeakValueDictionary()


def store_at(target: Target, durability: Durability, pool_size: int, *, pooled: bool = False) -> LazyStore:
    """Return the store at a path or URL. This does not connect."""
    url = of_store(target, "localkv", pooled=pooled)
    store = LazyStore(target, url, durability, pool_size)
    if not servers.is_of_server(url):  # the stores on a file share its connections anyway
        return store
    return _on_servers.setdefault((url, pool_size), store)
