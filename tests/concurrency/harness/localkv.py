"""Checks the history of a key-value store for linearizability, with the algorithm of Wing and Gong.

For each key, there must be an order of the calls that explains all results. Each key has few calls, so all possible
orders are tried. Keys that are always put together are treated as one key.
"""

from collections import defaultdict
from collections.abc import Iterator
from math import inf

from tests.concurrency.harness.clients import BATCH
from tests.concurrency.harness.clock import Times
from tests.concurrency.harness.history import Call

__all__ = ["violations"]

NOTHING = -1
"""Stands for the call that has put the value, if there is none."""


def violations(calls: list[Call], times: Times, *, files: bool) -> Iterator[str]:
    """Return all violations. Each begins with its kind."""
    keys: dict[str, list[Call]] = defaultdict(list)
    purges = []
    for call in calls:
        if call.store == "localkv" and call.may_have_happened:
            if call.operation == "purge_expired":
                purges.append(call)
            else:
                keys[call.given["key"]].append(call)
    for key, its in keys.items():
        for call in its:
            if (
                call.operation == "scan"
                and call.done
                and (len(set(call.found)) > 1 or len(call.found) not in (0, BATCH))
            ):
                yield f"partial batch: {call}"
        # On files, the time is read while the write lock is held. On a server, it may be read earlier.
        late = [] if files else [*purges, *(call for call in its if call.operation == "get")]
        if key.startswith("n"):
            yield from _counter_violations(its)
        elif not _Key(its, times, late).is_linearizable():
            yield f"not linearizable: {key}, {its}"


def _counter_violations(calls: list[Call]) -> Iterator[str]:
    """Check a key that is only incremented and read."""
    increments = [call for call in calls if call.operation == "increment"]
    results = [call.found for call in increments if call.done]
    if len(set(results)) < len(results):
        yield f"lost increment: {calls}"
    for call in calls:
        before = sum(it.done and it.ended < call.began for it in increments)
        before += call.operation == "increment"
        if call.done and not before <= int(call.found or 0) <= sum(it.began < call.ended for it in increments):
            yield f"wrong number: {call}, {calls}"


class _Key:
    """The calls on one key. Sets of calls are bits of an integer."""

    def __init__(self, calls: list[Call], times: Times, late: list[Call]) -> None:
        self._times = times
        self._late = late
        """Calls that may delete a key that was put again, because they read the time earlier."""
        reads = ("get", "exists", "scan")
        self._calls = [call for call in calls if call.done or call.operation not in reads]
        self._needed = sum(1 << number for number, call in enumerate(self._calls) if call.done)
        self._seen: set[tuple[int, int]] = set()

    def is_linearizable(self) -> bool:
        """Return whether an order explains all results. Calls with an unknown outcome may be part of it or not."""
        states = [(0, NOTHING)]
        while states:
            state = states.pop()
            if state in self._seen:
                continue
            self._seen.add(state)
            had, value = state
            if had & self._needed == self._needed:
                return True
            states += [(had | 1 << number, after) for number in self._next(had) for after in self._after(number, value)]
        return False

    def _next(self, had: int) -> list[int]:
        """Return the calls that can be next: those that began before the end of all other remaining calls."""
        left = [number for number in range(len(self._calls)) if not had >> number & 1]
        first = min((self._calls[number].ended for number in left if self._calls[number].done), default=inf)
        last = max((it.began for number, it in enumerate(self._calls) if had >> number & 1), default=0.0)
        return [number for number in left if self._calls[number].began <= first and self._calls[number].ended >= last]

    def _after(self, number: int, value: int) -> Iterator[int]:
        """Return the possible values after a call.

        There are none if the value before it does not explain its result.
        """
        call = self._calls[number]
        match call.operation:
            case "put" | "put_many":
                yield number
            case "delete":
                is_wrong = (call.found is True and not self._may_be_there(value, call)) or (
                    call.found is False and not self._may_be_absent(value, call)
                )
                if not is_wrong:
                    yield NOTHING
            case "put_if_absent":
                if call.found is not False and self._may_be_absent(value, call):
                    yield number
                if call.found is not True and self._may_be_there(value, call):
                    yield value
            case "put_if_value":
                is_equal = value != NOTHING and self._calls[value].given["value"] == call.given["old"]
                if call.found is not False and is_equal and self._may_be_there(value, call):
                    yield number
                if call.found is not True and (not is_equal or self._may_be_absent(value, call)):
                    yield value
            case "exists":
                if self._may_be_there(value, call) if call.found else self._may_be_absent(value, call):
                    yield value
            case "get" | "scan":
                found = (call.found or [None])[0] if call.operation == "scan" else call.found
                if found is None:
                    explained = self._may_be_absent(value, call)
                else:
                    explained = self._may_be_there(value, call) and self._calls[value].given["value"] == found
                if explained:
                    yield value

    def _may_be_there(self, value: int, call: Call) -> bool:
        if value == NOTHING:
            return False
        put = self._calls[value]
        if put.given["ttl"] is None:
            return True
        latest = self._times.most(put.began, min(put.ended, call.ended)) + put.given["ttl"] / 1000 + 0.001
        return bool(self._times.least(call.began, call.ended) <= latest)

    def _may_be_absent(self, value: int, call: Call) -> bool:
        """Return whether the key may be missing.

        If it has expired at any time, it may have been deleted, even if the clock was set back.
        """
        if value == NOTHING:
            return True
        put = self._calls[value]
        if put.given["ttl"] is None:
            return False
        earliest = self._times.least(put.began, min(put.ended, call.ended)) + put.given["ttl"] / 1000 - 0.001
        since = min((it.began for it in self._late if it.ended > put.began), default=put.began)
        return bool(self._times.most(min(since, put.began), call.ended) >= earliest)
