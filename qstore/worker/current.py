"""What the code of a running handler can find out without a parameter."""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from qstore.errors import QstoreError

NO_SESSION = (
    "there is no current session: this code does not run in a task or handler of a worker that has sessions. Pass a"
    " session to it, or open one"
)

NOT_IN_THREAD = (
    "a sync task of an async worker has no session, because the worker's sessions are async. Make the task async, or"
    " give its queue a worker with a sessionmaker"
)

session_of_attempt: ContextVar[Callable[[], Any] | None] = ContextVar("qstore_session", default=None)

loop_of_thread: ContextVar[AbstractEventLoop | None] = ContextVar("qstore_loop", default=None)
"""In the thread of a sync task of an async worker: the worker's event loop."""


def current_session() -> Any:
    """Return the session of the running task or handler, also in the context manager of `around`.

    The first call creates it. QstoreError outside of a delivery, and in a sync task of an async worker.
    """
    if (get_session := session_of_attempt.get()) is None:
        raise QstoreError(NO_SESSION)
    if loop_of_thread.get() is not None:
        raise QstoreError(NOT_IN_THREAD)
    return get_session()


@contextmanager
def using(get_session: Callable[[], Any]) -> Iterator[None]:
    """Let `current_session` return the result of a function."""
    token = session_of_attempt.set(get_session)
    try:
        yield
    finally:
        session_of_attempt.reset(token)
