"""A record that describes each kind of store, for the code that works with all kinds."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy.orm import DeclarativeBase

from qstore import formats
from qstore.activity import ActivityRepository, AsyncActivityRepository
from qstore.activity.models import ActivityAttempt, ActivityPause, ActivityTotal, ActivityWorker
from qstore.formats import Format, Revision
from qstore.localkv import AsyncLocalKvRepository, LocalKvRepository
from qstore.localkv.models import KvEntry, KvEntryV2, KvMeta, KvMetaV2
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository
from qstore.localqueue.models import QueueDeadLetter, QueueMessage, QueueMeta
from qstore.transport import AsyncTransportRepository, TransportRepository
from qstore.transport.models import TransportDeadLetter, TransportGroup, TransportMessage


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Store:
    """A kind of store."""

    format: Format
    """The format in which the store is created by default."""
    repository: Any
    async_repository: Any
    mapped: tuple[type[DeclarativeBase], ...]
    """The mapped classes. A session with several engines chooses one by the last class."""
    later_mapped: Mapping[str, tuple[type[DeclarativeBase], ...]] = field(default_factory=dict)
    """The mapped classes of later formats, by their marker."""
    key: str
    """The column that identifies a message or an entry. `View.explain` has an argument of this name."""
    in_seconds: bool
    """Whether times are stored in seconds. Otherwise, they are whole milliseconds."""
    has_groups: bool = False
    """Whether each message belongs to a group."""
    has_ages: bool = False
    """Whether the time at which a message was sent is stored."""
    rows_kind: str
    """The `kind` with which `View.peek` returns the messages or entries."""
    dead_kind: str = ""
    """The `kind` with which `View.peek` returns the dead letters of a queue."""

    @property
    def name(self) -> str:
        """The name in arguments, in output, and in the names of files and tables."""
        return self.format.store

    @property
    def is_queue(self) -> bool:
        """Whether the store has messages, with generated ids and dead letters."""
        return self.format.is_queue

    @property
    def revisions(self) -> tuple[Revision, ...]:
        """The revisions that an upgrade runs, beginning with the first."""
        return formats.revisions_up_to(formats.newest(self.name))

    def mapped_in(self, marker: str) -> tuple[type[DeclarativeBase], ...]:
        """Return the mapped classes for one of the store's formats."""
        return self.later_mapped.get(marker, self.mapped)


TRANSPORT = Store(
    format=formats.TRANSPORT,
    repository=TransportRepository,
    async_repository=AsyncTransportRepository,
    mapped=(TransportDeadLetter, TransportGroup, TransportMessage),
    key="seq",
    in_seconds=True,
    has_groups=True,
    rows_kind="messages",
    dead_kind="dead_messages",
)

LOCALKV = Store(
    format=formats.LOCALKV,
    repository=LocalKvRepository,
    async_repository=AsyncLocalKvRepository,
    mapped=(KvMeta, KvEntry),
    later_mapped={formats.LOCALKV_V2.marker: (KvMetaV2, KvEntryV2)},
    key="key",
    in_seconds=False,
    rows_kind="keys",
)

LOCALQUEUE = Store(
    format=formats.LOCALQUEUE,
    repository=LocalQueueRepository,
    async_repository=AsyncLocalQueueRepository,
    mapped=(QueueMeta, QueueDeadLetter, QueueMessage),
    key="id",
    in_seconds=False,
    has_ages=True,
    rows_kind="queue",
    dead_kind="dead_queue",
)

ACTIVITY = Store(
    format=formats.ACTIVITY,
    repository=ActivityRepository,
    async_repository=AsyncActivityRepository,
    mapped=(ActivityTotal, ActivityWorker, ActivityPause, ActivityAttempt),
    key="id",
    in_seconds=True,
    rows_kind="attempts",
)

STORES = {store.name: store for store in (TRANSPORT, LOCALKV, LOCALQUEUE)}
"""The stores with the data of an application, by name, in the order in which they are listed and exported."""

ALL_STORES = {**STORES, ACTIVITY.name: ACTIVITY}
"""`STORES` and the activity store, which has no file of its own, and which a database need not have."""

QUEUES = {name: store for name, store in STORES.items() if store.is_queue}
"""The stores that have messages."""
