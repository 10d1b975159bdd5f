"""The mapped classes of all stores, for queries with `select()`."""

from qstore.localkv.models import KvEntry, KvMeta
from qstore.localqueue.models import QueueDeadLetter, QueueMessage, QueueMeta
from qstore.migrate.create_all import follow_metadata
from qstore.naming import NATIVE
from qstore.stores import STORES
from qstore.transport.models import TransportDeadLetter, TransportGroup, TransportMessage

__all__ = [
    "KvEntry",
    "KvMeta",
    "QueueDeadLetter",
    "QueueMessage",
    "QueueMeta",
    "TransportDeadLetter",
    "TransportGroup",
    "TransportMessage",
]

for _store in STORES.values():
    _metadata = _store.mapped[-1].metadata
    follow_metadata(_metadata, NATIVE, _store.name)
    for _table in _metadata.tables.values():
        _table.info["qstore"] = NATIVE, _store.name  # for Alembic
