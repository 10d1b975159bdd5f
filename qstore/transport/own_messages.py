"""Remembers the messages that a caller's transaction has written on a server, so that its claims keep the order.

A snapshot shows the transaction's own messages, but not those that others have committed since it was taken. So an own
message can seem to be the first of its group, although it is not.
"""

from collections.abc import Iterable
from weakref import WeakKeyDictionary

from sqlalchemy import RootTransaction

from qstore.backends.database.transaction import Transaction

_written: WeakKeyDictionary[RootTransaction, dict[str, dict[int, str]]] = WeakKeyDictionary()
"""For each transaction and each table of messages: the group id of each seq."""


def remember(tx: Transaction, messages: Iterable[tuple[int, str]]) -> None:
    """Note messages (seq, group id) that a transaction has written. qstore's own transactions have no snapshot."""
    root = tx.callers_transaction
    if root is not None:
        tables = _written.setdefault(root, {})
        tables.setdefault(tx.context.names["messages"], {}).update(messages)


def groups_by_seq(tx: Transaction) -> dict[int, str]:
    """Return the group id of each remembered message of a transaction."""
    root = tx.callers_transaction
    tables = {} if root is None else _written.get(root, {})
    return tables.get(tx.context.names["messages"], {})


def keep_only(tx: Transaction, group_ids: set[str]) -> None:
    """Forget the messages of all other groups."""
    groups = groups_by_seq(tx)
    for seq in [seq for seq, group_id in groups.items() if group_id not in group_ids]:
        del groups[seq]
