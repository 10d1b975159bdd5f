"""Turns the notes of a transaction's flushes into calls, at its commit."""

from collections.abc import Iterator
from itertools import chain
from typing import Any

from sqlalchemy.orm import Session

from qstore.backends.binds import resolve
from qstore.tasks.changes.notes import Flush, RowChange, net_changes
from qstore.tasks.changes.watch import Arguments, Key, Watch
from qstore.tasks.running.call import current_call
from qstore.tasks.sending.message import OutgoingMessage


def messages_for(session: Session, flushes: list[Flush]) -> list[list[OutgoingMessage]]:
    """Return the calls for the flushes of a transaction, as one list for each flush.

    The calls for created and changed rows come no earlier than the last call for a deleted row, because such a row can
    have taken a unique value of the deleted row.
    """
    deletions: list[list[OutgoingMessage]] = [[] for _ in flushes]
    others: list[list[OutgoingMessage]] = [[] for _ in flushes]
    watches = dict.fromkeys(watch for flush in flushes for watch in flush.notes)
    changes_by_watch = {watch: net_changes(watch, flushes) for watch in watches}
    for watch, changes in changes_by_watch.items():
        for index, arguments in changes.deleted:
            deletions[index] += watch.messages(arguments)
    for watch, changes in changes_by_watch.items():
        for index, arguments in _read_written(session, watch, changes.written):
            others[index] += watch.messages(arguments)
    last = max((index for index, calls in enumerate(deletions) if calls), default=0)
    at_last_deletion = list(chain(deletions[last], *others[: last + 1]))
    return [*deletions[:last], at_last_deletion, *others[last + 1 :]]


def _read_written(session: Session, watch: Watch, written: dict[Key, RowChange]) -> Iterator[tuple[int, Arguments]]:
    """Read created and changed rows. For each row that sends a call, yield the index of its flush and the arguments."""
    if not written:
        return
    rows = watch.read(queue_connection(session, watch), list(written))
    if len(rows) < len(written):
        watch.warn("rows that the commit cannot read. A statement has deleted them, or the tenant has changed")
    for key, arguments in rows.items():
        if arguments is None:  # the row does not meet `where`
            continue
        index, kind = written.get(key, (-1, ""))  # the database can return a key in another form
        if kind == "changed" and _would_loop(watch, arguments):
            continue
        yield index, arguments


def queue_connection(session: Session, watch: Watch) -> Any:
    """Return the connection of the queue. Outside a flush, a routing session would choose a replica for the model."""
    return resolve(session, watch.task.tasks.stores.naming)


def _would_loop(watch: Watch, arguments: Arguments) -> bool:
    """Whether a running call would send itself by `changed=True`, as after setting `indexed_at`."""
    call = current_call.get(None)
    if call is None or call.task is not watch.task:
        return False
    if not watch.any_column:
        return False
    encoded = watch.task.parameters.encode(arguments)  # the task can have changed its decoded arguments in place
    return bool(encoded["data"] == call.stored.arguments)
