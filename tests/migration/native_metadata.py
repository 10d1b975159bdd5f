"""The metadata of the models of each native store."""

from sqlalchemy import MetaData

from qstore.localkv.models import KvBase
from qstore.localqueue.models import QueueBase
from qstore.transport.models import TransportBase

METADATA: dict[str, MetaData] = {
    "transport": TransportBase.metadata,
    "localkv": KvBase.metadata,
    "localqueue": QueueBase.metadata,
}
