"""Checks the history of a queue."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf
from typing import NamedTuple

from tests.concurrency.harness.clock import Times
from tests.concurrency.harness.history import Call
from tests.concurrency.harness.sending import Sent, lost, sent

__all__ = ["violations"]


class Delivery(NamedTuple):
    """A message that a receive returned."""

    id: int
    handle: str
    attempt: int
    payload: str
    call: Call


def violations(calls: list[Call], times: Times, *, files: bool) -> Iterator[str]:
    """Return all violations. Each begins with its kind."""
    return _Checker([call for call in calls if call.store == "localqueue"], times, files=files).violations()


class _Checker:
    def __init__(self, calls: list[Call], times: Times, *, files: bool) -> None:
        self._calls, self._times, self._files = calls, times, files
        self._sent: dict[int, Sent] = {}
        self._deliveries: dict[int, list[Delivery]] = defaultdict(list)
        self._settled: dict[int, list[tuple[str, Call]]] = defaultdict(list)
        self._receives = [call for call in calls if call.operation == "receive"]
        self._unsure = [call for call in self._receives if call.outcome == "unsure"]
        for call in self._receives:
            for id, handle, attempt, payload, _ in call.found if call.done else ():
                self._deliveries[id].append(Delivery(id, handle, attempt, payload, call))
        for call in calls:
            for handle in call.given.get("handles", ()):
                self._settled[int(handle.partition(":")[0])].append((handle, call))
            if call.operation in ("release", "delete") and call.found is not False:
                self._settled[call.given["ids"][0]].append(("", call))
        sends = [call for call in calls if call.operation in ("send", "send_many") and call.done]
        self._delayed = {id for call in sends if call.given["delay"] for id in call.found}
        self._deletions = [call for call in calls if call.operation == "delete_dead_letters" and call.may_have_happened]

    def violations(self) -> Iterator[str]:
        brought = [(call, [(it,) for it in call.given["payloads"]]) for call in self._calls if "payloads" in call.given]
        delivered = [(it.id, (it.payload,)) for each in self._deliveries.values() for it in each]
        self._sent, faults = sent(brought, delivered)
        yield from faults
        yield from lost(self._sent, {id for id in self._settled if self._removed(id)})
        for call in self._receives:
            if call.done and len(call.found) > call.given["most"]:
                yield f"more messages than requested: {call}"
        for deliveries in self._deliveries.values():
            yield from self._deliveries_of_message(deliveries)
        for id in self._settled:
            yield from self._stale_receipts(id)
        if self._files:
            yield from self._empty_receives()

    def _acks(self, id: int, but: str | None = None) -> list[Call]:
        """Return the calls that may have removed the message, except those with one receipt."""
        return [call for handle, call in self._by(id, "ack", "ack_many", "delete") if handle != but]

    def _by(self, id: int, *operations: str) -> list[tuple[str, Call]]:
        return [it for it in self._settled.get(id, ()) if it[1].operation in operations and it[1].may_have_happened]

    def _removed(self, id: int) -> bool:
        return bool(self._acks(id) or (self._deletions and self._by(id, "dead_letter")))

    def _deliveries_of_message(self, deliveries: list[Delivery]) -> Iterator[str]:
        """Check the deliveries of one message: the attempts, and that only one receiver has it at a time."""
        id = deliveries[0].id
        if self._by(id, "dead_letter"):
            return  # acks do nothing while it is a dead letter, and its attempts can begin again
        removed = min((it.ended for it in self._acks(id) if it.done), default=inf)
        for it in deliveries:
            if it.call.began > removed:
                yield f"delivered after its ack: {it}"
        ordered = sorted(deliveries, key=lambda it: it.attempt)
        if len({it.attempt for it in ordered}) < len(ordered):
            yield f"duplicate attempt: {ordered}"
        if ordered[-1].attempt - len(ordered) > len(self._unsure):
            yield f"attempts without a delivery: {ordered}"
        if ordered[0].attempt < 1 or any(two.call.ended < one.call.began for one, two in pairwise(ordered)):
            yield f"attempts out of order: {ordered}"
        for one, two in pairwise(ordered):
            due = self._times.least(one.call.began, one.call.ended) + one.call.given["visibility"] - 0.001
            late = self._times.most(two.call.began, two.call.ended)
            changes = [call for _, call in self._by(id, "nack", "extend", "release")]
            put_back = any(it.began < two.call.ended and it.ended > one.call.began for it in changes)
            if late < due and not put_back and two.attempt == one.attempt + 1:
                yield f"delivered twice during one visibility timeout: {one}, {two}"

    def _stale_receipts(self, id: int) -> Iterator[str]:
        deliveries = self._deliveries[id]
        if self._by(id, "dead_letter"):
            return
        by = {it.handle: it for it in deliveries}
        for handle, call in self._settled[id]:
            if handle not in by:
                continue
            mine = by[handle]
            later = [it for it in deliveries if it.attempt > mine.attempt and it.call.ended < call.began]
            if call.done and later and not any(ack.began < call.ended for ack in self._acks(id, but=handle)):
                yield f"stale receipt accepted: {handle}, {call}, after {later[0]}"
            if call.outcome == "stale" and len(call.given["handles"]) == 1:
                others = [*(it.call for it in deliveries if it is not mine), *self._unsure]
                others += self._acks(id) if call.operation == "extend" else []
                if not any(it.began < call.ended and it.ended > mine.call.began for it in others):
                    yield f"stale without reason: {call}"

    def _empty_receives(self) -> Iterator[str]:
        """On files, check receives that returned nothing although a message had been available."""
        first = {id: min((it.call.began for it in self._deliveries[id]), default=inf) for id in self._sent}
        for call in self._receives:
            if call.found or not call.done:
                continue
            now = self._times.least(call.began, call.ended) - 0.001
            for id, it in self._sent.items():
                due = id not in self._delayed and it.ended < call.began and self._times.most(it.began, it.ended) < now
                if due and first[id] > call.ended and not self._may_have_been(it, call):
                    yield f"receive missed a message: {call}, {id}, {it}"

    def _may_have_been(self, it: Sent, call: Call) -> bool:
        """Return whether a killed process may have received the message before the call."""
        return any(each.began < call.ended and each.ended > it.began for each in self._unsure)
