"""Durable queues and a key-value store on SQLAlchemy."""

from qstore import migrate
from qstore.activity import ActivityRepository, AsyncActivityRepository
from qstore.backends.engines import Checkpoint, checkpoint, log_size, open_async_engine, open_engine
from qstore.clock import Clock
from qstore.errors import (
    BackendUnsupported,
    FormatError,
    InvalidInput,
    InvalidType,
    PayloadTooLarge,
    QstoreError,
    StaleLease,
    StaleReceipt,
    StoreBusy,
    StoreFull,
    UndecodablePayload,
)
from qstore.explore import Finding, View, doctor, open_view
from qstore.localkv import AsyncLocalKvRepository, KeyEntry, LocalKvRepository, ScanPage
from qstore.localqueue import AsyncLocalQueueRepository, LocalQueueRepository, ReceivedMessage
from qstore.mounting import MountedQueue, MountedStores, mount
from qstore.naming import NATIVE, Naming
from qstore.queues.records import QueuedMessage
from qstore.repository import Opening
from qstore.tasks import CurrentMessage, Sender, Sent, SentCall, Task, Tasks, current_message
from qstore.transport import AsyncTransportRepository, Event, Lease, TransportRepository
from qstore.validation import Seconds
from qstore.version import __version__
from qstore.worker import AsyncWorker, MessageOptions, Reject, Retry, Worker, WorkerEvent
from qstore.write_session import async_write_session, write_session

__all__ = [
    "NATIVE",
    "ActivityRepository",
    "AsyncActivityRepository",
    "AsyncLocalKvRepository",
    "AsyncLocalQueueRepository",
    "AsyncTransportRepository",
    "AsyncWorker",
    "BackendUnsupported",
    "Checkpoint",
    "Clock",
    "CurrentMessage",
    "Event",
    "Finding",
    "FormatError",
    "InvalidInput",
    "InvalidType",
    "KeyEntry",
    "Lease",
    "LocalKvRepository",
    "LocalQueueRepository",
    "MessageOptions",
    "MountedQueue",
    "MountedStores",
    "Naming",
    "Opening",
    "PayloadTooLarge",
    "QstoreError",
    "QueuedMessage",
    "ReceivedMessage",
    "Reject",
    "Retry",
    "ScanPage",
    "Seconds",
    "Sender",
    "Sent",
    "SentCall",
    "StaleLease",
    "StaleReceipt",
    "StoreBusy",
    "StoreFull",
    "Task",
    "Tasks",
    "TransportRepository",
    "UndecodablePayload",
    "View",
    "Worker",
    "WorkerEvent",
    "__version__",
    "async_write_session",
    "checkpoint",
    "current_message",
    "doctor",
    "log_size",
    "migrate",
    "mount",
    "open_async_engine",
    "open_engine",
    "open_view",
    "write_session",
]
