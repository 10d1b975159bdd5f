"""The operations that topics need, for each database."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.formats.naming import MYSQL
from qstore.localkv.interface import LocalKvOperations
from qstore.localkv.mysql import operations as mysql_keys
from qstore.localkv.postgresql import operations as postgresql_keys
from qstore.localkv.sqlite import operations as sqlite_keys
from qstore.localkv.topics import mysql, postgresql, sqlite


class TopicOperations(NamedTuple):
    """The operations on one kind of database."""

    keys: LocalKvOperations
    append: Callable[[Transaction, bool, str, list[bytes], int], None]
    """Takes `is_v2`, the name of a topic, the values of its new entries, and their ttl in milliseconds."""
    current_schema: Callable[[Transaction], str]
    """Returns where the connection finds the table. An application can choose that for each tenant."""


OPERATIONS = {
    "sqlite": TopicOperations(sqlite_keys, sqlite.append, sqlite.current_schema),
    "postgresql": TopicOperations(postgresql_keys, postgresql.append, postgresql.current_schema),
    **dict.fromkeys(MYSQL, TopicOperations(mysql_keys, mysql.append, mysql.current_schema)),
}
