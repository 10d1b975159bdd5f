"""Tells which of the calls that have left their queues did not succeed, however long ago they ended.

Such a call has a *record*, a row in `calls`, for 14 days. When `pruning.py` deletes the record, it sets the call's
bit in a key of the localkv. Each key has the bits of one *block* of consecutive ids, and never expires.

A call that `replace=True` has superseded has the outcome of its *successor*, the newer call. It keeps its record, and
the cause that names the successor, until that outcome is known.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from qstore.backends.database.dialect import Dialect
from qstore.calls.causes import Cause, cause_key
from qstore.calls.records import parse_ref
from qstore.calls.stored import CallId
from qstore.calls.stores import Table, by_queue, in_batches, of_calls
from qstore.formats.cancelled_ids import block_key, ids_in, with_ids

CHUNK = 5000
"""The ids that one statement looks for."""

Ids = Mapping[str, Sequence[int]]
"""Sorted ids, by queue."""


class Failure(NamedTuple):
    """A call that was cancelled or has expired. Without its record, the state is `cancelled` in both cases."""

    queue: str
    id: int
    state: str

    @property
    def ending(self) -> str:
        """The state as the end of a sentence."""
        return "has expired" if self.state == "expired" else "was cancelled"

    def __str__(self) -> str:
        return f"the call {self.queue}:{self.id} {self.ending}"


class Ends(NamedTuple):
    """The calls of a list that did not succeed."""

    failures: list[Failure]
    successors: dict[CallId, CallId]
    """The successor of each superseded call. Such a call is not among the failures."""


@cache
def _unsuccessful_sql(sql: Dialect) -> str:
    return f"SELECT message_id, state FROM {{calls}} WHERE {of_calls(sql)} AND state <> 'succeeded' ORDER BY message_id"


class Outcomes(Table):
    """Reads the records and the bits of the calls that did not succeed, and sets the bits."""

    def read(self, ids: Ids) -> Ends:
        """Return those of these calls that were cancelled, have expired, or were superseded."""
        failures = []
        successors: dict[CallId, CallId] = {}
        for queue, listed in ids.items():
            for chunk in in_batches(listed, CHUNK):
                # The records first, because pruning can replace a record with a bit between the two reads.
                records = self._read(_unsuccessful_sql(self._sql), queue=queue, ids=chunk)
                states: dict[int, str] = {record[0]: record[1] for record in records}
                successors |= self.successors(CallId(queue, id) for id in states)
                for id in self._with_bits(queue, chunk):
                    states.setdefault(id, "cancelled")
                failures += [Failure(queue, id, state) for id, state in states.items() if (queue, id) not in successors]
        return Ends(failures, successors)

    def successors(self, calls: Iterable[CallId]) -> dict[CallId, CallId]:
        """Return the successor of each of these calls that was superseded."""
        by_key = {cause_key(call.ref): call for call in calls}
        successors = {}
        for key, value in self._values(list(by_key)).items():
            cause = Cause.decode(value)
            newer = parse_ref(cause.ref or "") if cause is not None and cause.by == "newer call" else None
            if newer is not None:
                successors[by_key[key]] = CallId(*newer)
        return successors

    def set_bits(self, calls: Iterable[CallId]) -> None:
        """Remember for ever that these calls did not succeed. Other workers can change the same keys."""
        localkv = self._stores.localkv
        for queue, ids in by_queue(calls).items():
            for key, of_block in _by_block(queue, ids).items():
                is_stored = False
                while not is_stored:
                    bits = localkv.get(key)
                    is_stored = localkv.compare_and_set(key, bits, with_ids(bits or b"", of_block))

    def _with_bits(self, queue: str, ids: Sequence[int]) -> list[int]:
        """Return those of the ids whose bits are set."""
        blocks = self._values(list(_by_block(queue, ids)))
        with_bits = {id for key, bits in blocks.items() for id in ids_in(key, bits)}
        return [id for id in ids if id in with_bits]

    def _values(self, keys: Sequence[str]) -> dict[str, bytes]:
        if not keys or not self._stores.has_localkv:
            return {}
        return self._stores.localkv.get_many(keys)


def _by_block(queue: str, ids: Sequence[int]) -> dict[str, list[int]]:
    """Return the ids by the key of their block."""
    blocks: dict[str, list[int]] = {}
    for id in ids:
        blocks.setdefault(block_key(queue, id), []).append(id)
    return blocks
