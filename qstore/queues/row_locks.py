"""Chooses the functions that lock and pin messages, for each database with row locks."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.formats.naming import MYSQL
from qstore.queues import mysql_locks, pins, skipping


class RowLocks(NamedTuple):
    """The functions that `skipping.py` and `pins.py` describe."""

    try_lock: Callable[[Transaction, str, int], bool]
    locked_among: Callable[[Transaction, str, list[int]], set[int]]
    pin: Callable[[Transaction, Sequence[int], float], None]
    is_pinned: Callable[[Transaction, int], bool]


_ON_POSTGRESQL = RowLocks(skipping.try_lock, skipping.locked_among, pins.pin, pins.is_pinned)
_ON_MYSQL = RowLocks(mysql_locks.try_lock, mysql_locks.locked_among, mysql_locks.pin, mysql_locks.is_pinned)

ROW_LOCKS = {"postgresql": _ON_POSTGRESQL, **dict.fromkeys(MYSQL, _ON_MYSQL)}
