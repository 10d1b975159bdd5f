"""The async repository of the transport."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Self

from pydantic import TypeAdapter

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.aio.database import open_database
from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import FileBackend, Target, of_store
from qstore.clock import Clock
from qstore.deprecated import old_keywords
from qstore.naming import Naming
from qstore.open_store import open_async
from qstore.repository import AsyncRepository, Opening
from qstore.transport.records import Event, EventT, Lease
from qstore.transport.repository import TransportRepository
from qstore.validation import Seconds


class AsyncTransportRepository(AsyncRepository, Generic[EventT]):
    """The async twin of `TransportRepository`: the same methods, awaited, with the same arguments and errors.

    Any number of tasks can share it. A cancelled call takes effect completely or not at all. If it had claimed a
    message, the message becomes available again.
    """

    _sync: TransportRepository[EventT]

    def __init__(
        self,
        bind: AsyncBind,
        *,
        event_type: type[EventT] | TypeAdapter[EventT] = Event,  # type: ignore[assignment]  # the default of EventT
        naming: Naming | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Use an existing store. `event_type`: the type of the events. It can be any type that pydantic supports.

        Without `naming`, the tables have the names that `open` gives them.
        """
        database = open_database(bind, naming, "transport", clock)
        super().__init__(TransportRepository(database, event_type=event_type))

    @classmethod
    @old_keywords(engine="backend")
    def open(
        cls,
        target: Target,
        *,
        event_type: type[EventT] | TypeAdapter[EventT] = Event,  # type: ignore[assignment]  # the default of EventT
        create: bool = True,
        clock: Clock | None = None,
        durability: Durability = "full",
        fair: bool = True,
        backend: FileBackend = "sqlite",
        pooled: bool = False,
    ) -> Opening[Self]:
        """As `TransportRepository.open`. Await the result, or use it in `async with`."""
        url = of_store(target, "transport", backend, pooled=pooled)
        return Opening(
            open_async(
                "transport",
                url,
                create=create,
                durability=durability,
                fair=fair,
                clock=clock,
                repository=lambda bind: cls(bind, event_type=event_type, clock=clock),
            )
        )

    async def publish(self, group_id: str, event: EventT, priority: int = 0) -> int:
        """As `TransportRepository.publish`."""
        return await self._run(self._sync.publish, group_id, event, priority)

    async def publish_many(self, messages: Iterable[tuple[str, EventT] | tuple[str, EventT, int]]) -> list[int]:
        """As `TransportRepository.publish_many`."""
        return await self._run(self._sync.publish_many, messages)

    async def claim(
        self, worker_id: str, visibility: Seconds = 30, min_priority: int = 0, *, wait: Seconds = 0
    ) -> Lease[EventT] | None:
        """As `TransportRepository.claim`."""
        return await self._run(self._sync.claim, worker_id, visibility, min_priority, wait=wait)

    async def claim_many(
        self,
        worker_id: str,
        max_groups: int,
        visibility: Seconds = 30,
        min_priority: int = 0,
        *,
        wait: Seconds = 0,
    ) -> list[Lease[EventT]]:
        """As `TransportRepository.claim_many`."""
        return await self._run(self._sync.claim_many, worker_id, max_groups, visibility, min_priority, wait=wait)

    async def ack(self, lease: Lease[EventT]) -> None:
        """As `TransportRepository.ack`."""
        await self._run(self._sync.ack, lease)

    async def ack_many(self, leases: Iterable[Lease[EventT]]) -> None:
        """As `TransportRepository.ack_many`."""
        await self._run(self._sync.ack_many, leases)

    async def nack(self, lease: Lease[EventT], delay: Seconds = 0) -> None:
        """As `TransportRepository.nack`."""
        await self._run(self._sync.nack, lease, delay)

    async def give_back(self, lease: Lease[EventT]) -> None:
        """As `TransportRepository.give_back`."""
        await self._run(self._sync.give_back, lease)

    async def extend(self, lease: Lease[EventT], visibility: Seconds = 30) -> Lease[EventT]:
        """As `TransportRepository.extend`."""
        return await self._run(self._sync.extend, lease, visibility)

    async def dead_letter(self, lease: Lease[EventT], reason: str = "") -> None:
        """As `TransportRepository.dead_letter`."""
        await self._run(self._sync.dead_letter, lease, reason)

    async def redrive(self, seqs: Iterable[int] | None = None) -> int:
        """As `TransportRepository.redrive`."""
        return await self._run(self._sync.redrive, seqs)

    async def delete_dead_letters(self, seqs: Iterable[int] | None = None) -> int:
        """As `TransportRepository.delete_dead_letters`."""
        return await self._run(self._sync.delete_dead_letters, seqs)

    async def release(self, seq: int) -> bool:
        """As `TransportRepository.release`."""
        return await self._run(self._sync.release, seq)

    async def delete(self, seq: int) -> bool:
        """As `TransportRepository.delete`."""
        return await self._run(self._sync.delete, seq)
