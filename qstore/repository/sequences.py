"""Lets a method that consists of several operations serve both a sync repository and its async twin."""

from collections.abc import Awaitable, Generator
from inspect import isawaitable
from typing import Any, cast

type Operations[R] = Generator[Any, Any, R]
"""A generator that yields what each operation returns, and gets its result back: `value = yield kv.get(key)`."""


def in_sequence[R](operations: Operations[R]) -> R:
    """Run a generator to its end. On an async database, this returns an awaitable, as a single operation does."""
    returned = None
    while not isawaitable(returned):
        try:
            returned = operations.send(returned)
        except StopIteration as end:
            return cast(R, end.value)
    return cast(R, _await_each(operations, returned))


async def await_sequence[R](operations: Operations[R]) -> R:
    """As `in_sequence`, on an async database. The result is awaitable even if the generator runs no operation."""
    try:
        first = next(operations)
    except StopIteration as end:
        return cast(R, end.value)
    return await _await_each(operations, first)


async def _await_each[R](operations: Operations[R], returned: Awaitable[Any]) -> R:
    while True:
        try:
            try:
                result = await returned
            except Exception as error:  # noqa: BLE001  the generator gets it, as from a sync operation
                returned = operations.throw(error)
            else:
                returned = operations.send(result)
        except StopIteration as end:
            return cast(R, end.value)
