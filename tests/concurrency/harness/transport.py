"""Checks the history of a transport."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf, nan
from typing import NamedTuple

from tests.concurrency.harness.clients import priority_of
from tests.concurrency.harness.clock import Times
from tests.concurrency.harness.history import Call
from tests.concurrency.harness.sending import Sent, lost, sent

__all__ = ["violations"]


class Claim(NamedTuple):
    """A delivery."""

    seq: int
    group: str
    event: str
    until: float
    now: float
    """The time that the store's clock showed during the claim."""
    floor: int
    attempt: int
    call: Call

    @property
    def began(self) -> float:
        return self.call.began

    @property
    def ended(self) -> float:
        return self.call.ended


class Settling(NamedTuple):
    """A call that ends or changes a lease."""

    until: float
    """The expiry of the lease. NaN if an operator does not need the lease."""
    holds: float | None
    """The new expiry after an extend. None after an ack or nack."""
    call: Call


def violations(calls: list[Call], times: Times, *, files: bool) -> Iterator[str]:
    """Return all violations. Each begins with its kind."""
    return _Checker([call for call in calls if call.store == "transport"], times, files=files).violations()


class _Checker:
    def __init__(self, calls: list[Call], times: Times, *, files: bool) -> None:
        self._calls, self._times, self._files = calls, times, files
        self._sent: dict[int, Sent] = {}
        self._claims: dict[int, list[Claim]] = defaultdict(list)
        self._groups: dict[str, list[Claim]] = defaultdict(list)
        self._settled: dict[int, list[Settling]] = defaultdict(list)
        self._repeated: list[Call] = []
        self._unsure = [call for call in self._of("claim") if call.outcome == "unsure"]
        self._redrives = [call for call in self._of("redrive") if call.may_have_happened]
        for call in self._of("claim"):
            found = ([call.found] if call.operation == "claim" else call.found) if call.done and call.found else []
            if len({group for _, group, *_ in found}) < len(found):
                self._repeated.append(call)
            for seq, group, event, until, attempt, _ in found:
                now, floor = until - call.given["visibility"], call.given["floor"]
                claim = Claim(seq, group, event, until, now, floor, attempt, call)
                self._claims[seq].append(claim)
                self._groups[group].append(claim)
        for call in calls:
            if call.operation in ("release", "delete") and call.found is not False:
                self._settled[call.given["ids"][0]].append(Settling(nan, None, call))
            for seq, until in call.given.get("fences", ()):
                holds = None
                if call.operation == "extend":
                    holds = call.found if call.done else times.least(call.began, call.began) + call.given["visibility"]
                self._settled[seq].append(Settling(until, holds, call))

    def violations(self) -> Iterator[str]:
        brought = [(call, [tuple(it[:2]) for it in call.given["messages"]]) for call in self._of("publish")]
        delivered = [(it.seq, (it.group, it.event)) for claims in self._claims.values() for it in claims]
        self._sent, faults = sent(brought, delivered)
        yield from faults
        yield from (f"several messages of a group: {call}" for call in self._repeated)
        yield from lost(self._sent, {seq for seq in self._settled if self._removed(seq)})
        for group in self._groups.values():
            yield from self._in_flight(group)
            yield from self._in_order(group)
            for claim in group:
                if priority_of(claim.group) < claim.floor:
                    yield f"below min_priority: {claim}"
                # An ack does nothing while the message is a dead letter.
                acks = () if self._by(claim.seq, "dead_letter") else self._acks(claim.seq)
                if any(it.call.done and it.call.ended < claim.began for it in acks):
                    yield f"delivered after its ack: {claim}"
                earlier = [it for it in self._claims[claim.seq] if it.began < claim.ended]
                if not 1 <= claim.attempt <= len(earlier) + len(self._unsure):
                    yield f"wrong attempt: {claim}"
        for seq in self._settled:
            yield from self._stale_leases(seq)
        yield from self._fairness()

    def _of(self, *operations: str) -> list[Call]:
        return [call for call in self._calls if call.operation.removesuffix("_many") in operations]

    def _by(self, seq: int, *operations: str) -> list[Settling]:
        found = self._settled.get(seq, ())
        return [it for it in found if it.call.operation in operations and it.call.may_have_happened]

    def _acks(self, seq: int) -> list[Settling]:
        """Return the calls after which the message does not exist."""
        return self._by(seq, "ack", "ack_many", "delete")

    def _nacks(self, seq: int) -> list[Settling]:
        return self._by(seq, "nack")

    def _put_aside(self, seq: int) -> list[Settling]:
        """Return the calls that free the group, but can leave the message unavailable for a time."""
        return self._by(seq, "dead_letter", "release")

    def _extends(self, seq: int) -> list[Settling]:
        return self._by(seq, "extend")

    def _removed(self, seq: int) -> bool:
        deletions = [call for call in self._of("delete_dead_letters") if call.may_have_happened]
        return bool(self._acks(seq) or (deletions and self._by(seq, "dead_letter")))

    # A group has only one message in flight, and a message is not delivered twice during a lease.

    def _in_flight(self, group: list[Claim]) -> Iterator[str]:
        for number, one in enumerate(group):
            gone = min((it.call.ended for it in self._acks(one.seq) if it.call.done), default=inf)
            for other in group[number + 1 :]:
                if other.began > gone:
                    break
                if self._may_follow(one, other) or (other.began <= one.ended and self._may_follow(other, one)):
                    continue
                yield f"two in flight: {one}, {other}"
            for nack in self._nacks(one.seq):
                if nack.until == one.until and nack.call.done and nack.call.given["delay"]:
                    yield from self._parked(group[number + 1 :], one, nack)

    def _may_follow(self, one: Claim, other: Claim) -> bool:
        """Return whether a claim is allowed after another claim of the same group."""
        if other.ended < one.began:
            return False
        let_go = (*self._acks(one.seq), *self._nacks(one.seq), *self._put_aside(one.seq))
        if any(it.call.began < other.ended and it.call.ended > one.began for it in let_go):
            return True
        if any(one.ended < it.began < other.ended and it is not other for it in self._claims[one.seq]):
            return True  # the other claim is the one that was in flight
        return other.now > self._held_until(one, other)

    def _held_until(self, one: Claim, other: Claim) -> float:
        """Return until when the first claim certainly had the lease, at the time of the second claim."""
        known, since, possible = one.until, 0.0, []
        for it in self._extends(one.seq):
            if it.holds is None or it.call.began > other.ended or it.call.ended < one.began:
                continue
            if it.call.done and it.call.ended < other.began:
                if it.call.ended > since:
                    known, since = it.holds, it.call.ended
            else:
                possible.append(it.holds)
        return min(known, *possible) if possible else known

    def _parked(self, later: list[Claim], one: Claim, nack: Settling) -> Iterator[str]:
        """A delayed message blocks its group until the delay is over."""
        until = self._times.least(nack.call.began, nack.call.ended) + nack.call.given["delay"]
        for other in later:
            if other.began <= nack.call.ended:
                continue
            moved = [it.call for it in (*self._acks(one.seq), *self._put_aside(one.seq))]
            moved += [it.call for it in self._claims[one.seq] if it is not other]
            if other.now <= until and not any(it.began < other.ended and it.ended > one.began for it in moved):
                yield f"delivered during its delay: {nack}, {other}"
            return

    # FIFO order.

    def _in_order(self, group: list[Claim]) -> Iterator[str]:
        """Of the messages that were available during the whole claim, the first must be delivered."""
        there = sorted(
            (it.ended, seq, min((away.call.began for away in (*self._acks(seq), *self._put_aside(seq))), default=inf))
            for seq, it in self._sent.items()
            if it.what[0] == group[0].group
        )
        present: list[tuple[int, float]] = []
        number = 0
        for claim in group:
            while number < len(there) and there[number][0] < claim.began:
                present.append(there[number][1:])
                number += 1
            present = [it for it in present if it[1] > claim.began]
            if any(seq < claim.seq and removed > claim.ended for seq, removed in present):
                yield f"out of order: {claim} before {min(present)}"

    # Stale leases are refused.

    def _stale_leases(self, seq: int) -> Iterator[str]:
        made: dict[float, Call] = {it.until: it.call for it in self._claims[seq]}
        made |= {it.holds: it.call for it in self._extends(seq) if it.call.done and it.holds is not None}
        changes = [*made.values(), *(it.call for it in self._nacks(seq) if it.call.done)]
        may_have_happened = [
            *(it.call for it in (*self._nacks(seq), *self._extends(seq), *self._put_aside(seq))),
            *(self._redrives if self._put_aside(seq) else ()),
            *made.values(),
            *self._unsure,
        ]
        for it in self._settled[seq]:
            call, by = it.call, made.get(it.until)
            if by is None:
                continue
            acks = [ack.call for ack in self._acks(seq) if ack is not it]
            if call.done:
                later = [one for one in changes if by.ended < one.began and one.ended < call.began and one is not call]
                away = [*acks, *(it.call for it in self._put_aside(seq) if it.call is not call)]
                gone = any(it.began < call.ended for it in away) and call.operation != "extend"
                if later and not gone:
                    yield f"stale lease accepted: {call}, after {later[0]}"
            elif call.outcome == "stale" and len(call.given["fences"]) == 1:
                # After a redrive, another message of the group can have been claimed.
                in_group = (it.call for it in self._groups[self._claims[seq][0].group])
                others = [*may_have_happened, *in_group, *(acks if call.operation == "extend" else ())]
                between = [one for one in others if one.began < call.ended and one.ended > by.began]
                if all(one is by or one is call for one in between):
                    yield f"stale without reason: {call}"

    # Groups are served in turn.

    def _fairness(self) -> Iterator[str]:
        """On files, another group must not be served twice while a group is waiting."""
        if not self._files:
            return
        nothing = sorted((it for it in self._of("claim") if it.done and not it.found), key=lambda it: it.began)
        starts = [it.began for it in nothing]
        every = sorted((it for claims in self._groups.values() for it in claims), key=lambda it: it.began)
        begins = [it.began for it in every]
        for waiting, since, until in self._waits():
            for it in nothing[bisect_right(starts, since) : bisect_right(starts, until)]:
                if it.ended < until and it.given["floor"] <= priority_of(waiting.group):
                    yield f"claim missed a message: {it}, {waiting} since {since}"
            if not self._times.steady:
                continue
            passed = defaultdict(list)
            for claim in every[bisect_right(begins, since) : bisect_right(begins, until)]:
                if claim.ended < until:
                    passed[claim.group].append(claim)
            for group in passed.values():
                for one, two in pairwise(group):
                    there = two.seq == one.seq or self._sent[two.seq].ended < one.began
                    if there and one.ended < two.began and two.floor <= priority_of(waiting.group):
                        yield f"passed over: {waiting} since {since}, by {one} and {two}"

    def _waits(self) -> Iterator[tuple[Claim, float, float]]:
        """Return each claim, with the period in which its group was waiting."""
        for group in self._groups.values():
            last: list[Claim] = []  # the last claim, or all that may be the last one
            for claim in group:
                since = max((self._sent[claim.seq].ended, *map(self._settled_at, last)))
                if since < claim.began and not self._may_be_unavailable(claim, since):
                    yield claim, since, claim.began
                last = [*(it for it in last if it.ended >= claim.began), claim]

    def _settled_at(self, claim: Claim) -> float:
        """Return the latest time at which the claim was settled."""
        return min(
            (
                it.call.ended
                for it in (*self._acks(claim.seq), *self._nacks(claim.seq))
                if it.call.done and not it.call.given.get("delay") and it.call.began > claim.ended
            ),
            default=inf,
        )

    def _may_be_unavailable(self, claim: Claim, since: float) -> bool:
        """Return whether another call may have made the message unavailable, such as one of a killed process."""
        if any(it.call.given["delay"] and it.call.ended > since - 2 for it in self._nacks(claim.seq)):
            return True
        if any(it.call.began < claim.began for it in self._put_aside(claim.seq)):
            return True
        return any(it.began < claim.began and it.ended > since - 3 for it in self._unsure)
