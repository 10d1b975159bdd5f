"""Enters the context managers of `lifespan` for one run of a worker."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import ContextVar, copy_context
from typing import Any

from qstore.errors import InvalidType
from qstore.worker.settings import Settings

Variables = dict[ContextVar[Any], object]


@contextmanager
def lifespans(all_settings: Sequence[Settings]) -> Iterator[Variables]:
    """Enter the lifespans. Yields the context variables that they have set, because threads do not inherit them."""
    before = copy_context()
    with _unsuppressed() as watched, ExitStack() as stack:
        for function in _functions(all_settings):
            stack.enter_context(_checked(function()))
            stack.push(watched)
        yield {key: value for key, value in copy_context().items() if key not in before or before[key] is not value}


@asynccontextmanager
async def async_lifespans(all_settings: Sequence[Settings]) -> AsyncIterator[None]:
    """Enter the lifespans of an async worker, which may be sync or async."""
    with _unsuppressed() as watched:
        async with AsyncExitStack() as stack:
            for function in _functions(all_settings):
                if isinstance(lifespan := function(), AbstractAsyncContextManager):
                    await stack.enter_async_context(lifespan)
                else:
                    stack.enter_context(_checked(lifespan))
                stack.push(watched)
            yield


def _functions(all_settings: Sequence[Settings]) -> list[Callable[[], object]]:
    """Return each function once, also if several queues have it."""
    functions = [each.lifespan for each in all_settings if each.lifespan is not None]
    return [function for index, function in enumerate(functions) if function not in functions[:index]]


def _checked(lifespan: object) -> AbstractContextManager[object]:
    if isinstance(lifespan, AbstractContextManager):
        return lifespan
    if isinstance(lifespan, AbstractAsyncContextManager):
        raise InvalidType("lifespan", "expected a sync context manager, found an async one: use an async worker")
    raise InvalidType.of("lifespan", lifespan, "a context manager as its result, as with @contextmanager")


@contextmanager
def _unsuppressed() -> Iterator[Callable[..., None]]:
    """Yield an exit callback. An error that it sees is raised after the block, also if a lifespan has suppressed it."""
    errors: list[BaseException | None] = []
    yield lambda _kind, error, _traceback: errors.append(error)
    for error in errors:
        if error is not None:
            raise error
