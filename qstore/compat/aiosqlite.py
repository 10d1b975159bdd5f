"""The private names of aiosqlite."""

from __future__ import annotations

from collections.abc import Callable
from threading import Thread
from typing import TypeVar

C = TypeVar("C")


def with_daemon_thread(new_connection: Callable[[], C]) -> C:
    """Return a new connection whose thread is a daemon. Otherwise, a program that does not close it would never end.

    aiosqlite has no public name for the thread. Without `_thread`, a short-lived daemon creates the connection, because
    a thread inherits this flag from the thread that creates it.
    """
    connection = new_connection()
    thread = getattr(connection, "_thread", connection)  # before aiosqlite 0.22, the connection is the thread
    if isinstance(thread, Thread):
        thread.daemon = True
        return connection
    created: list[C] = []
    creator = Thread(target=lambda: created.append(new_connection()), daemon=True)
    creator.start()
    creator.join()
    return created[0]
