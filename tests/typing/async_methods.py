"""Only for type checkers: an application can override and replace the methods of an async repository."""

from typing import assert_type
from unittest.mock import AsyncMock

from qstore import AsyncLocalKvRepository


class Logged(AsyncLocalKvRepository):
    async def get(self, key: str) -> bytes | None:
        return await super().get(key)


async def get_unbound(self: AsyncLocalKvRepository, key: str) -> bytes | None:
    await AsyncLocalKvRepository.get(self, 1)  # type: ignore[arg-type]
    return assert_type(await AsyncLocalKvRepository.get(self, key), bytes | None)


def replace(kv: AsyncLocalKvRepository) -> None:
    kv.get = AsyncMock()  # type: ignore[method-assign]  # except in pyright and ty and pyrefly
    AsyncLocalKvRepository.get = get_unbound  # type: ignore[assignment]  # except in pyright and ty and pyrefly


async def pop_with_a_default(kv: AsyncLocalKvRepository, default: str) -> None:
    assert_type(await kv.pop("key", default), bytes | str | None)


def qualified_name(kv: AsyncLocalKvRepository) -> str:
    return kv.get.__qualname__  # ty: ignore[missing-union-attribute]  # in ty, no `Callable` has it
