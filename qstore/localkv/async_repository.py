"""The async repository of the key-value store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Self

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.aio.database import open_database
from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import FileBackend, Target, of_store
from qstore.clock import Clock
from qstore.deprecated import old_keywords
from qstore.localkv.records import ScanPage
from qstore.localkv.repository import LocalKvRepository, Value, decode_keys
from qstore.naming import Naming
from qstore.open_store import open_async
from qstore.repository import AsyncRepository, Opening
from qstore.validation import Seconds


class AsyncLocalKvRepository(AsyncRepository):
    """The async twin of `LocalKvRepository`: the same methods, awaited, with the same arguments and errors.

    Any number of tasks can share it. A cancelled call takes effect completely or not at all.
    """

    _sync: LocalKvRepository

    def __init__(
        self, bind: AsyncBind, *, naming: Naming | None = None, clock: Clock | None = None, portable: bool = False
    ) -> None:
        """Use an existing store. `portable` as in `LocalKvRepository`."""
        super().__init__(LocalKvRepository(open_database(bind, naming, "localkv", clock), portable=portable))

    @classmethod
    @old_keywords(data_dir_or_url="target", engine="backend")
    def open(
        cls,
        target: Target,
        *,
        create: bool = True,
        clock: Clock | None = None,
        durability: Durability = "full",
        fair: bool = True,
        backend: FileBackend = "sqlite",
        pooled: bool = False,
        portable: bool = False,
    ) -> Opening[Self]:
        """As `LocalKvRepository.open`. Await the result, or use it in `async with`."""
        url = of_store(target, "localkv", backend, pooled=pooled)
        return Opening(
            open_async(
                "localkv",
                url,
                create=create,
                durability=durability,
                fair=fair,
                clock=clock,
                repository=lambda bind: cls(bind, clock=clock, portable=portable),
            )
        )

    async def get(self, key: str) -> bytes | None:
        """As `LocalKvRepository.get`."""
        return await self._run(self._sync.get, key)

    async def exists(self, key: str) -> bool:
        """As `LocalKvRepository.exists`."""
        return await self._run(self._sync.exists, key)

    async def get_many(self, keys: Iterable[str]) -> dict[str, bytes]:
        """As `LocalKvRepository.get_many`."""
        return await self._run(self._sync.get_many, keys)

    async def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: Seconds | None = None,
        if_not_exists: bool = False,
        if_value: Value | None = None,
    ) -> bool:
        """As `LocalKvRepository.put`."""
        return await self._run(self._sync.put, key, value, ttl=ttl, if_not_exists=if_not_exists, if_value=if_value)

    async def put_many(self, items: Mapping[str, Value], *, ttl: Seconds | None = None) -> None:
        """As `LocalKvRepository.put_many`."""
        await self._run(self._sync.put_many, items, ttl=ttl)

    async def increment(self, key: str, by: int = 1, *, ttl: Seconds | None = None) -> int:
        """As `LocalKvRepository.increment`."""
        return await self._run(self._sync.increment, key, by, ttl=ttl)

    async def delete(self, key: str, *, if_value: Value | None = None) -> bool:
        """As `LocalKvRepository.delete`."""
        return await self._run(self._sync.delete, key, if_value=if_value)

    async def scan_prefix(self, prefix: str, *, limit: int | None = None, cursor: str | None = None) -> ScanPage:
        """As `LocalKvRepository.scan_prefix`."""
        return await self._run(self._sync.scan_prefix, prefix, limit=limit, cursor=cursor)

    def iter_prefix(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        """As `LocalKvRepository.iter_prefix`, for `async for`."""
        return self._walk(self._sync._prefix(prefix))

    async def purge_expired(self) -> int:
        """As `LocalKvRepository.purge_expired`."""
        return await self._run(self._sync.purge_expired)

    async def _walk(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        part = await self._run(self._sync._next_part, prefix, [])
        while part:
            for item in decode_keys(part):
                yield item
            part = await self._run(self._sync._next_part, prefix, part)
