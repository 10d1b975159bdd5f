"""Reads and deletes the keys of a mount's localkv that say which calls of a queue did not succeed."""

from sqlalchemy import Connection, LargeBinary, TableClause, Text, column, inspect, select, table

from qstore.backends.access import may_read
from qstore.formats import LOCALKV
from qstore.formats.cancelled_ids import block_prefix, cause_prefix, ids_in, with_ids
from qstore.formats.naming import Naming


def read_blocks(connection: Connection, mount: Naming, queue: str) -> dict[str, bytes]:
    """Return the keys with the bits of a queue's calls, and their values."""
    kv = _keys_of(connection, mount)
    if kv is None:
        return {}
    query = select(kv.c.key, kv.c.value).where(kv.c.key.startswith(block_prefix(queue), autoescape=True))
    return {key: bytes(bits) for key, bits in connection.execute(query)}


def highest_id(connection: Connection, mount: Naming, queue: str) -> int:
    """Return the highest id of a queue that has its bit set, or 0."""
    blocks = read_blocks(connection, mount, queue)
    return max((id for key, bits in blocks.items() for id in ids_in(key, bits)[-1:]), default=0)


def forget(connection: Connection, mount: Naming, queue: str, *, up_to: int | None = None) -> None:
    """Forget how the calls of a queue have ended, because other calls will get their ids: all, or those `up_to` one."""
    kv = _keys_of(connection, mount)
    if kv is None:
        return
    for key, bits in read_blocks(connection, mount, queue).items():
        kept = [] if up_to is None else [id for id in ids_in(key, bits) if id > up_to]
        change = kv.update().values(value=with_ids(b"", kept)) if kept else kv.delete()
        connection.execute(change.where(kv.c.key == key))
    prefix = cause_prefix(queue)
    for key in connection.scalars(select(kv.c.key).where(kv.c.key.startswith(prefix, autoescape=True))).all():
        if up_to is None or int(key.removeprefix(prefix)) <= up_to:
            connection.execute(kv.delete().where(kv.c.key == key))


def _keys_of(connection: Connection, mount: Naming) -> TableClause | None:
    """Return the table of a mount's localkv. None if there is none that the current role may read."""
    name = mount.name(LOCALKV.store, "kv")
    if mount.native or not inspect(connection).has_table(name, schema=mount.schema):
        return None
    if not may_read(connection, mount.of(LOCALKV.store, connection.dialect.name)["kv"]):
        return None
    return table(name, column("key", Text), column("value", LargeBinary), schema=mount.schema)
