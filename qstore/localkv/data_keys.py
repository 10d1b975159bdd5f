"""Counts the keys that an application would miss if its localkv were dropped."""

import time

from sqlalchemy import BigInteger, ColumnElement, Connection, Text, column, func, or_, select, table

from qstore.backends.database.ddl import commits_ddl
from qstore.common.clock import milliseconds
from qstore.formats import LOCALKV
from qstore.formats.naming import Naming
from qstore.localkv.arguments import (
    DOGPILE_PREFIX,
    FLASK_CACHE_PREFIX,
    FLASK_SESSION_PREFIX,
    OWN_PREFIX,
    SCHEDULE_PREFIX,
)
from qstore.localkv.caches.layout import ENTRY_PATTERN

_KEY = column("key", Text)


def count_data_keys(connection: Connection, naming: Naming) -> int:
    """Count the keys that have not expired, without qstore's own and those of caches with their default prefixes."""
    expires_at = column("expires_at", BigInteger)
    return _count(
        connection,
        naming,
        or_(expires_at.is_(None), expires_at > milliseconds(time.time())),
        _KEY.not_like(ENTRY_PATTERN),
        ~_has_prefix(OWN_PREFIX),
        ~_has_prefix(DOGPILE_PREFIX),
        or_(~_has_prefix(FLASK_CACHE_PREFIX), _has_prefix(FLASK_SESSION_PREFIX)),
    )


def count_schedules(connection: Connection, naming: Naming) -> int:
    """Count the schedules that were made at run time. Unlike those in code, no worker could restore them."""
    return _count(connection, naming, _has_prefix(SCHEDULE_PREFIX))


def _has_prefix(prefix: str) -> ColumnElement[bool]:
    return _KEY.startswith(prefix, autoescape=True)


def _count(connection: Connection, naming: Naming, *conditions: ColumnElement[bool]) -> int:
    kv = table(naming.name(LOCALKV.store, "kv"), schema=naming.schema)
    query = select(func.count()).select_from(kv).where(*conditions)
    if commits_ddl(connection.dialect):  # a locking read ignores an older snapshot
        query = query.with_for_update(read=True)
    return connection.execute(query).scalar_one()
