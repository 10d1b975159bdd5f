"""Limits the number of a queue's records in the table `calls`, as the activity store limits its attempts."""

import math
import time
from collections.abc import Sequence
from itertools import takewhile

from qstore.activity import pruning
from qstore.activity.changes import with_schema
from qstore.backends.database.transaction import Row, Transaction
from qstore.calls.stored import CallId, result_key
from qstore.calls.stores import CallStores, in_batches

COUNT_INTERVAL = 60
"""Seconds between two counts of a queue's records."""

SHORTEST_LIFETIME = 3600
"""Seconds for which each record stays, because workers learn of a cancellation from its record."""

RESULTS_PER_READ = 50


class Cap:
    """Finds the records that are not among the newest of a queue, by their ids. A worker examines each only once."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._examined_up_to = 0
        self._beyond_up_to = 0
        """The highest id that was beyond the cap at the last count."""
        self._count_due_at = -math.inf

    def next_batch(self, stores: CallStores) -> dict[CallId, str]:
        """Return the next records to delete, with their states. A record stays while its call's result is kept."""
        if time.monotonic() >= self._count_due_at:
            self._beyond_up_to = self._count(stores)
            self._count_due_at = time.monotonic() + COUNT_INTERVAL
        if self._examined_up_to >= self._beyond_up_to:
            return {}
        states = {CallId(self._queue, id): state for id, state in self._examine(stores)}
        with_results = _with_results(stores, [call for call, state in states.items() if state == "succeeded"])
        return {call: state for call, state in states.items() if call not in with_results}

    def _count(self, stores: CallStores) -> int:
        """Return the highest id beyond the cap, or 0."""
        sql = stores.sql
        query = f"""
            SELECT message_id FROM {{calls}} WHERE queue = {sql.as_text(":queue")}
             ORDER BY message_id DESC LIMIT 1 OFFSET {pruning.MOST_ATTEMPTS}"""
        rows = stores.activity._database.read(lambda tx: tx.rows(with_schema(tx, query), queue=self._queue))
        return int(rows[0][0]) if rows else 0

    def _examine(self, stores: CallStores) -> list[tuple[int, str]]:
        """Return the ids and states of the next records beyond the cap, up to the first one that is too young."""
        sql = stores.sql
        query = f"""
            SELECT message_id, state, finished_at <= {sql.ago(":ago")} FROM {{calls}}
             WHERE queue = {sql.as_text(":queue")}
               AND message_id > {sql.as_bigint(":after")} AND message_id <= {sql.as_bigint(":last")}
             ORDER BY message_id LIMIT {pruning.BATCH}"""
        binds = {"queue": self._queue, "after": self._examined_up_to, "last": self._beyond_up_to}

        def read(tx: Transaction) -> Sequence[Row]:
            return tx.rows(with_schema(tx, query), ago=sql.ago_value(tx, SHORTEST_LIFETIME), **binds)

        rows = stores.activity._database.read(read)
        old = [(id, state) for id, state, _ in takewhile(lambda row: row[-1], rows)]
        if not rows:
            self._examined_up_to = self._beyond_up_to
        elif old:
            self._examined_up_to, _ = old[-1]
        return old


def _with_results(stores: CallStores, calls: Sequence[CallId]) -> set[CallId]:
    """Return those of these calls whose results are kept."""
    found = set()
    for batch in in_batches(calls, RESULTS_PER_READ):
        results = stores.localkv.get_many(result_key(call.ref) for call in batch)
        found |= {call for call in batch if result_key(call.ref) in results}
    return found
