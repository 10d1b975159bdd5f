"""Checks of a worker's arguments."""

from __future__ import annotations

import inspect
import os
import socket
from collections.abc import Callable
from secrets import token_hex
from typing import Any

from sqlalchemy.orm import sessionmaker

from qstore.backends.aio.binds import is_async
from qstore.errors import InvalidInput, InvalidType
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.repository import joins_transaction
from qstore.transport import AsyncTransportRepository, TransportRepository

SYNC = TransportRepository, LocalQueueRepository
ASYNC = AsyncTransportRepository, AsyncLocalQueueRepository


def check_queue(queue: Any, *, awaited: bool) -> None:
    """Check that a worker can use this repository."""
    kinds, others = (ASYNC, SYNC) if awaited else (SYNC, ASYNC)
    if not isinstance(queue, kinds):
        hint = f" (for this one: {'Worker' if awaited else 'AsyncWorker'})" if isinstance(queue, others) else ""
        raise InvalidType.of("queue", queue, " or ".join(kind.__name__ for kind in kinds) + hint)
    if joins_transaction(queue):
        raise InvalidInput(
            "queue",
            "expected a repository on an engine, found one in your transaction. Pass the engine to the repository, and"
            " the sessionmaker to the worker (session=)",
        )


def check_session(queue: Any, session: Any, *, awaited: bool) -> None:
    """Check that `session` creates sessions on the database of the queue."""
    kind = "async_sessionmaker" if awaited else "sessionmaker"
    if isinstance(session, sessionmaker) if awaited else not isinstance(session, sessionmaker):
        raise InvalidType.of("session", session, f"a SQLAlchemy {kind}")
    if awaited and not (is_async(session) and callable(session)):
        raise InvalidType.of("session", session, f"a SQLAlchemy {kind}")
    try:
        queue.within(session())
    except InvalidInput as error:
        raise InvalidInput(
            "session",
            "expected sessions on the database of the queue, so that the handler's changes and the ack are committed"
            f" together: {error}",
        ) from error


def check_handler(handler: Any, *, with_session: bool, awaited: bool) -> None:
    """Check that a handler takes the right arguments, and that it is async if it should be."""
    if not callable(handler):
        raise InvalidType.of("handler", handler, "a function")
    expected = "(session, message)" if with_session else "(message)"
    try:
        signature = inspect.signature(handler)
    except (TypeError, ValueError):  # some callables that are written in C have no signature
        signature = None
    if signature is not None:
        try:
            signature.bind(*range(2 if with_session else 1))
        except TypeError as error:
            hint = "" if with_session else ". It gets a session only if you pass session= to the worker"
            raise InvalidType(
                "handler", f"expected a function that takes {expected}, found {_name(handler)}{signature}{hint}"
            ) from error
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise InvalidType(
            "handler",
            f"expected a function, found a generator: remove `yield` from {_name(handler)}, or it does not run",
        )
    is_coroutine = _is_async(handler)
    if is_coroutine and not awaited:
        raise InvalidType("handler", f"expected a function, found the async function {_name(handler)}: use AsyncWorker")
    is_function = inspect.isfunction(handler) or inspect.ismethod(handler) or inspect.isbuiltin(handler)
    if awaited and not is_coroutine and is_function and handler.__name__ != "<lambda>":
        raise InvalidType("handler", f"expected an async function, found the function {_name(handler)}: use Worker")


def new_worker_id() -> str:
    """Return a name for a worker that tells an operator where it runs."""
    return f"{socket.gethostname()}-{os.getpid()}-{token_hex(2)}"


def _is_async(handler: Callable[..., object]) -> bool:
    found = inspect.unwrap(handler)
    call = getattr(found, "__call__", None)  # noqa: B004  an object with an async `__call__` is async, too
    return inspect.iscoroutinefunction(found) or inspect.iscoroutinefunction(call)


def _name(handler: Any) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)
