"""The async repository of the queue."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Self

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.aio.database import open_database
from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import FileBackend, Target, of_store
from qstore.clock import Clock
from qstore.deprecated import old_keywords
from qstore.localqueue.records import ReceivedMessage
from qstore.localqueue.repository import LocalQueueRepository, Payload
from qstore.naming import Naming
from qstore.open_store import open_async
from qstore.repository import AsyncRepository, Opening
from qstore.validation import Seconds


class AsyncLocalQueueRepository(AsyncRepository):
    """The async twin of `LocalQueueRepository`: the same methods, awaited, with the same arguments and errors.

    Any number of tasks can share it. A cancelled call takes effect completely or not at all.
    """

    _sync: LocalQueueRepository

    def __init__(self, bind: AsyncBind, *, naming: Naming | None = None, clock: Clock | None = None) -> None:
        """Use an existing store. Without `naming`, its tables have the names that `open` gives them."""
        super().__init__(LocalQueueRepository(open_database(bind, naming, "localqueue", clock)))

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
    ) -> Opening[Self]:
        """As `LocalQueueRepository.open`. Await the result, or use it in `async with`."""
        url = of_store(target, "localqueue", backend, pooled=pooled)
        return Opening(
            open_async(
                "localqueue",
                url,
                create=create,
                durability=durability,
                fair=fair,
                clock=clock,
                repository=lambda bind: cls(bind, clock=clock),
            )
        )

    async def send(self, payload: Payload, *, delay: Seconds = 0) -> int:
        """As `LocalQueueRepository.send`."""
        return await self._run(self._sync.send, payload, delay=delay)

    async def send_many(self, payloads: Iterable[Payload], *, delay: Seconds = 0) -> list[int]:
        """As `LocalQueueRepository.send_many`."""
        return await self._run(self._sync.send_many, payloads, delay=delay)

    async def receive(
        self, max_messages: int = 1, *, visibility_timeout: Seconds = 30, wait: Seconds = 0
    ) -> list[ReceivedMessage]:
        """As `LocalQueueRepository.receive`."""
        return await self._run(self._sync.receive, max_messages, visibility_timeout=visibility_timeout, wait=wait)

    @old_keywords(receipt_handle="message")
    async def ack(self, message: ReceivedMessage | str) -> None:
        """As `LocalQueueRepository.ack`."""
        await self._run(self._sync.ack, message)

    @old_keywords(receipt_handles="messages")
    async def ack_many(self, messages: Iterable[ReceivedMessage | str]) -> None:
        """As `LocalQueueRepository.ack_many`."""
        await self._run(self._sync.ack_many, messages)

    @old_keywords(receipt_handle="message")
    async def nack(self, message: ReceivedMessage | str, delay: Seconds = 0) -> None:
        """As `LocalQueueRepository.nack`."""
        await self._run(self._sync.nack, message, delay)

    async def give_back(self, message: ReceivedMessage) -> None:
        """As `LocalQueueRepository.give_back`."""
        await self._run(self._sync.give_back, message)

    async def extend(self, message: ReceivedMessage | str, visibility_timeout: Seconds = 30) -> None:
        """As `LocalQueueRepository.extend`."""
        await self._run(self._sync.extend, message, visibility_timeout)

    async def dead_letter(self, message: ReceivedMessage | str, reason: str = "") -> None:
        """As `LocalQueueRepository.dead_letter`."""
        await self._run(self._sync.dead_letter, message, reason)

    async def redrive(self, ids: Iterable[int] | None = None) -> int:
        """As `LocalQueueRepository.redrive`."""
        return await self._run(self._sync.redrive, ids)

    async def delete_dead_letters(self, ids: Iterable[int] | None = None) -> int:
        """As `LocalQueueRepository.delete_dead_letters`."""
        return await self._run(self._sync.delete_dead_letters, ids)

    async def release(self, id: int) -> bool:
        """As `LocalQueueRepository.release`."""
        return await self._run(self._sync.release, id)

    async def delete(self, id: int) -> bool:
        """As `LocalQueueRepository.delete`."""
        return await self._run(self._sync.delete, id)

    async def purge(self) -> int:
        """As `LocalQueueRepository.purge`."""
        return await self._run(self._sync.purge)
