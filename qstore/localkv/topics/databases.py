"""The operations that topics need, for each database."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.formats.naming import MYSQL
from qstore.localkv.interface import LocalKvOperations
from qstore.localkv.mysql import operations as mysql_keys
from qstore.localkv.postgresql import operations as postgresql_keys
from qstore.localkv.sqlite import operations as sqlite_keys
from qstore.localkv.topics import mysql, postgresql, sqlite


class HintSource(NamedTuple):
    """Where a database without notifications has its hints."""

    newest_entries: Callable[[Transaction, Sequence[int]], set[str]]
    """Returns the keys of some of the newest entries. Takes the ttls, in milliseconds, that they are likely to have."""
    idle_pause: float
    """Seconds for which the watcher does not ask again, if there were no such entries."""


class TopicOperations(NamedTuple):
    """The operations on one kind of database."""

    keys: LocalKvOperations
    append: Callable[[Transaction, bool, str, list[bytes], int], None]
    """Takes `is_v2`, the name of a topic, the values of its new entries, and their ttl in milliseconds."""
    current_schema: Callable[[Transaction], str]
    """Returns where the connection finds the table. An application can choose that for each tenant."""
    hints: HintSource | None
    """None for PostgreSQL, whose hints are notifications."""


# SQLite's watcher polls after a commit, so it must not skip a poll. That of MySQL polls all the time.
_SQLITE_HINTS = HintSource(sqlite.newest_entries, idle_pause=0)
_MYSQL_HINTS = HintSource(mysql.newest_entries, idle_pause=0.1)

OPERATIONS = {
    "sqlite": TopicOperations(sqlite_keys, sqlite.append, sqlite.current_schema, _SQLITE_HINTS),
    "postgresql": TopicOperations(postgresql_keys, postgresql.append, postgresql.current_schema, hints=None),
    **dict.fromkeys(MYSQL, TopicOperations(mysql_keys, mysql.append, mysql.current_schema, _MYSQL_HINTS)),
}
