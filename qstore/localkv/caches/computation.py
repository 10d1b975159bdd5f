"""Stores a computed value unless its entry has changed meanwhile, for the sync and the async class.

Before a computation, the entry gets a *reservation*: a random text in place of its value. Each `put`, `delete` and
`clear` removes that text, and the computed value replaces only that text. Callers that compute at the same time share
a reservation, so the first result stays.
"""

from secrets import token_hex

from qstore.backends.database.error_kinds import is_write_refused
from qstore.backends.database.errors import in_one_line
from qstore.common.validation import Seconds
from qstore.errors import QstoreError
from qstore.localkv.caches.entries import Entries
from qstore.localkv.caches.eviction import log
from qstore.localkv.caches.waiting import NoValue
from qstore.repository.sequences import Operations

RESERVED = b"computing:"
"""Begins a reservation. No JSON begins like this, so each release reads a reservation as a miss."""

RESERVATION_TTL = 86_400
"""Seconds for which a killed process leaves its reservation. A longer computation is not stored."""


class Computation[T]:
    """One call of `get_or_compute` that has missed its value. After `begin`, call `finish` or `abandon`."""

    def __init__(self, entries: Entries[T], key: str) -> None:
        self._entries = entries
        self._kv = entries.kv
        self._key = key
        self._stored_key = entries.stored_key(key)
        self._own_reservation = RESERVED + token_hex(16).encode()
        self._reservation: bytes | None = None
        """What the computed value may replace. With None, the value is not stored."""

    def begin(self) -> Operations[T | NoValue]:
        """Reserve the entry. Returns its value if another caller has stored one since the miss."""
        try:
            return (yield from self._reserve())
        except QstoreError as error:
            if not is_write_refused(error):
                raise
            self._entries.report_refusal(error)
            return NoValue.MISSING

    def finish(self, computed: T, ttl: Seconds | None) -> Operations[T]:
        """Store a value if possible, and return it as a hit would. A value that another caller has stored wins."""
        stored = self._entries.encode(computed)
        value = computed if stored is None else self._entries.decode(stored, computed)
        try:
            if stored is None:
                yield from self.abandon()
                yield from self._entries.report_too_large(self._stored_key)
            elif self._reservation is not None:
                is_stored = yield self._kv.put(self._stored_key, stored, ttl=ttl, if_value=self._reservation)
                if not is_stored:
                    return (yield from self._entries.get(self._key, value))
                yield from self._entries.make_room(stored)
        except QstoreError as error:
            if not is_write_refused(error):
                raise
            self._entries.report_refusal(error)
        return value

    def abandon(self) -> Operations[None]:
        """Delete the reservation, unless another caller has made it, and so can still need it."""
        if self._reservation != self._own_reservation:
            return
        try:
            yield self._kv.delete(self._stored_key, if_value=self._own_reservation)
        except Exception as error:  # noqa: BLE001  it must not hide the error of the computation
            log.warning("cannot delete the reservation of %r: %s", self._stored_key, in_one_line(error))

    def _reserve(self) -> Operations[T | NoValue]:
        own = self._own_reservation
        is_reserved = yield self._kv.put(self._stored_key, own, ttl=RESERVATION_TTL, if_not_exists=True)
        if not is_reserved:
            stored: bytes | None = yield self._kv.get(self._stored_key)
            if stored is None:  # it was deleted just now
                return NoValue.MISSING
            if stored.startswith(RESERVED):
                self._reservation = stored
                return NoValue.MISSING
            value = self._entries.decode(stored, NoValue.MISSING)
            if value is not NoValue.MISSING:
                return value
            is_reserved = yield self._kv.put(self._stored_key, own, ttl=RESERVATION_TTL, if_value=stored)
        if is_reserved:
            self._reservation = own
        return NoValue.MISSING
