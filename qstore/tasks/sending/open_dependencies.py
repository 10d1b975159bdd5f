"""Refuses `after=` with the `Sent` of another open transaction. A worker cannot see that call, and would not wait."""

from collections.abc import Iterable, Sequence
from weakref import ref

from sqlalchemy import Connection, RootTransaction

from qstore.backends.binds import CallerTransaction
from qstore.backends.writes import needs_commit
from qstore.compat.sqlalchemy.sessions import known_connections
from qstore.errors import InvalidInput
from qstore.tasks.binds import sync_session
from qstore.tasks.sent import Sent

type Transactions = frozenset[ref[RootTransaction]]
"""The database transactions of one session, or the one of a connection."""


def note_transaction(calls: Sequence[Sent], transaction: CallerTransaction) -> None:
    """Let the results of a send remember the transaction that has just written or skipped them."""
    connections = [transaction] if isinstance(transaction, Connection) else known_connections(sync_session(transaction))
    roots = frozenset([ref(root) for connection in connections if (root := connection.get_transaction()) is not None])
    for call in calls:
        object.__setattr__(call, "_transactions", roots)


def transactions_of(after: object) -> set[Transactions]:
    """Return the transactions that have sent the calls of a checked `after=`."""
    calls = after if isinstance(after, Iterable) and not isinstance(after, str) else [after]
    return {call._transactions for call in calls if hasattr(call, "_transactions")}


def refuse_open(dependencies: Iterable[Transactions], own: Connection | None) -> None:
    """Raise InvalidInput if one of these transactions is open, unless it has the connection of the send."""
    for transactions in dependencies:
        roots = [reference() for reference in transactions]
        connections = [root.connection for root in roots if root is not None and root.is_active]
        if own in connections:
            continue
        if any(not connection.invalidated and needs_commit(connection) for connection in connections):
            raise InvalidInput(
                "after",
                "expected calls that are committed or in the same transaction, found one of another open transaction."
                " Send both calls in the same session, or commit the first one before. With atomic=True, a task's"
                " transaction stays open despite its commit()",
            )
