"""The mapped classes of all stores in their own SQLite files, for queries with `select()`.

Mounted stores have other table names, and so their own classes. These are attributes of the result of `mount`, such as
`stores.KvEntry`, or `stores.queue("mails").Message` for a named queue.
"""

from qstore.activity.models import ActivityAttempt, ActivityPause, ActivityTotal, ActivityWorker
from qstore.formats.naming import NATIVE
from qstore.localkv.models import KvEntry, KvEntryV2, KvMeta, KvMetaV2
from qstore.localqueue.models import QueueDeadLetter, QueueMessage, QueueMeta
from qstore.migrate.create_all import extend_create_all
from qstore.stores import ALL_STORES
from qstore.transport.models import TransportDeadLetter, TransportGroup, TransportMessage

__all__ = [
    "ActivityAttempt",
    "ActivityPause",
    "ActivityTotal",
    "ActivityWorker",
    "KvEntry",
    "KvEntryV2",
    "KvMeta",
    "KvMetaV2",
    "QueueDeadLetter",
    "QueueMessage",
    "QueueMeta",
    "TransportDeadLetter",
    "TransportGroup",
    "TransportMessage",
]

for _store in ALL_STORES.values():
    for _marker in (_store.format.marker, *_store.later_mapped):
        _metadata = _store.mapped_in(_marker)[-1].metadata
        extend_create_all(_metadata, NATIVE, _store.name)
        for _table in _metadata.tables.values():
            _table.info["qstore"] = NATIVE, _store.name  # for Alembic
            if _marker in _store.later_mapped:  # `mount` copies the other tables, and can ask for any format
                _table.info["qstore_format"] = _marker
