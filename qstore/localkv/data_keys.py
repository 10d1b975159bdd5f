"""Counts the keys that an application would miss if its localkv were dropped."""

from __future__ import annotations

import time
from functools import partial

from sqlalchemy import BigInteger, Connection, Text, column, func, or_, select, table

from qstore.backends.database.ddl import commits_ddl
from qstore.common.clock import milliseconds
from qstore.formats import LOCALKV
from qstore.formats.naming import Naming
from qstore.localkv.arguments import DOGPILE_PREFIX, FLASK_CACHE_PREFIX, FLASK_SESSION_PREFIX, OWN_PREFIX
from qstore.localkv.caches.layout import ENTRY_PATTERN


def count_data_keys(connection: Connection, naming: Naming) -> int:
    """Count the keys that have not expired, without qstore's own and those of caches with their default prefixes."""
    kv = table(
        naming.name(LOCALKV.store, "kv"), column("key", Text), column("expires_at", BigInteger), schema=naming.schema
    )
    has_prefix = partial(kv.c.key.startswith, autoescape=True)
    query = select(func.count()).where(
        or_(kv.c.expires_at.is_(None), kv.c.expires_at > milliseconds(time.time())),
        kv.c.key.not_like(ENTRY_PATTERN),
        ~has_prefix(OWN_PREFIX),
        ~has_prefix(DOGPILE_PREFIX),
        or_(~has_prefix(FLASK_CACHE_PREFIX), has_prefix(FLASK_SESSION_PREFIX)),
    )
    if commits_ddl(connection.dialect):  # a locking read ignores an older snapshot
        query = query.with_for_update(read=True)
    return connection.execute(query).scalar_one()
