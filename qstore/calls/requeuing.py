"""Moves a call whose attempt has failed to the end of its unordered queue.

Workers claim due messages in the order of `enqueued_at`. If a retry kept that time, it would overtake all newer calls.
The time of the send moves to the message's field `sent_at`.
"""

from contextlib import suppress

from qstore.calls.stored import StoredCall
from qstore.calls.stores import Table
from qstore.errors import InvalidInput


class Requeuing(Table):
    """Writes the column `enqueued_at` and the field `sent_at` of messages."""

    def move_to_end(self, call: StoredCall) -> None:
        """Set `enqueued_at` to now, in the transaction that has returned the call's message to its queue."""
        sent_at = call.sent_at
        if call.group is not None or sent_at is None:
            return
        sql = self._sql
        _, [messages] = self._stores.tables_of(call.queue, "messages")
        of_call = f"id = {sql.as_bigint(':id')}"
        # Read the message again: the task can have changed the objects in `call`, such as its headers.
        rows = self._returning(f"SELECT payload_data FROM {messages} WHERE {of_call}", id=call.id)
        stored = StoredCall.parse(call.queue, call.id, rows[0][0]) if rows else None
        if stored is None:
            return
        update = f"""
            UPDATE {messages}
               SET enqueued_at = CAST({sql.now} * 1000 AS {sql.bigint_type}), payload_data = {sql.as_text(":json")}
             WHERE {of_call}"""
        with suppress(InvalidInput):  # another program has written a value that qstore cannot store
            self._change(update, id=call.id, json=stored.with_sent_at(sent_at))
