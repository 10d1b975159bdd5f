"""Stores in a call's message that its task has committed a write, although it has not chosen `atomic`.

The *mark* commits with the first such write, and a marked call never starts again. A redrive knows nothing of calls, so
the dead letter has another field in place of the mark.
"""

from qstore.calls.stored import StoredCall
from qstore.calls.stores import Table
from qstore.queues.ids import is_transport

INTERRUPTED = "An earlier attempt has committed, and has reported no result. Its work can be complete"


class CommitMarks(Table):
    """Writes the field `committed` in messages, and `stored_commits` in dead letters."""

    def mark(self, call: StoredCall) -> None:
        """Mark a call, in a transaction that has locked its message.

        Parse `call` from the stored JSON, because the task can have changed the objects that it has got as arguments.
        """
        self._update(call, "messages", call.with_mark())

    def replace_in_dead_letter(self, call: StoredCall) -> None:
        """Replace the mark of a call, if it has one, in the transaction that has made its dead letter."""
        table, column, of_call = self._location(call, "dead_letters")
        for (text,) in self._returning(f"SELECT {column} FROM {table} WHERE {of_call}", id=call.id):
            dead = StoredCall.parse(call.queue, call.id, text)
            if dead is not None and dead.is_marked:
                self._update(dead, "dead_letters", dead.with_stored_commits())

    def uncount_claim(self, call: StoredCall) -> None:
        """Subtract from the attempts of a dead letter the claim that has found the mark, and has started no task."""
        table, _, of_call = self._location(call, "dead_letters")
        self._change(f"UPDATE {table} SET attempts = attempts - 1 WHERE {of_call} AND attempts > 1", id=call.id)

    def _update(self, call: StoredCall, table_name: str, json: str) -> None:
        table, column, of_call = self._location(call, table_name)
        self._change(
            f"UPDATE {table} SET {column} = {self._sql.as_text(':json')} WHERE {of_call}", id=call.id, json=json
        )

    def _location(self, call: StoredCall, table_name: str) -> tuple[str, str, str]:
        """Return the SQL for a table of the call's queue, for its column with the JSON, and for the row `:id`."""
        key, [table] = self._stores.tables_of(call.queue, table_name)
        column = "event" if is_transport(key) else "payload_data"
        return table, column, f"{key} = {self._sql.as_bigint(':id')}"
