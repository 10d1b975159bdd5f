"""The models of the stores: what each call may return, if calls run one after another.

`check` compares a recorded call with the state before it, and then changes the state as the call did.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from qstore.common.clock import milliseconds
from tests.concurrency.harness.clients import BATCH
from tests.concurrency.harness.history import Call

__all__ = ["KvModel", "Model", "QueueModel", "TransportModel"]

PARKED = "__parked__"


class Model:
    """The state of a store."""

    is_strict = False
    """Whether a missing message makes each lease or receipt stale, as in the caller's transaction."""

    def check(self, call: Call, now: float) -> None:
        """Raise AssertionError if the call must not end like this."""
        getattr(self, f"_{call.operation}")(call, now)

    def settled(self, call: Call, given: list[tuple[int, bool]], count: int, *, may_be_gone: bool = True) -> list[int]:
        """Return the messages that the call has changed. Checks whether it raised StaleLease or StaleReceipt.

        `given`: the messages that exist, and whether the lease or receipt is current. `count` includes the others.
        """
        current = {id for id, is_current in given if is_current}
        misses_one = len(given) < count and (self.is_strict or not may_be_gone)
        is_stale = len(current) < len(given) or misses_one
        # If a call gets a current and an old lease of one message, it may ack the message before it compares the other.
        if misses_one or not (is_stale and given and {id for id, _ in given} == current):
            assert call.outcome == ("stale" if is_stale else "done"), f"the current ones are those of {current}"
        return [] if call.outcome == "stale" else sorted(current)

    def rows(self, now: float) -> dict[str, list[tuple[Any, ...]]]:
        """Return queries, and the sorted rows that each must find."""
        raise NotImplementedError

    def instants(self) -> Iterable[float]:
        """Return the times at which something expires."""
        raise NotImplementedError


@dataclass
class Message:
    """`ended`: how many deliveries have ended without an ack."""

    group: str
    event: str
    priority: int
    """Used if the message is the first one of its group."""
    holder: str | None = None
    expiry: float | None = None
    ended: int = 0
    is_overtaken: bool = False
    """Whether a redriven message of the group was claimed since the last delivery. The lease can then be stale."""

    def is_held(self, now: float) -> bool:
        return self.expiry is not None and self.expiry >= now

    def free(self) -> None:
        self.holder = self.expiry = None


@dataclass
class Group:
    """A group, also if it has no messages at the moment."""

    priority: int = 0
    turn: tuple[float, float] = (0.0, 0.0)
    """The lowest and the highest time that can be stored as that of the last claim.

    A group without messages keeps this time for a while, and is then a new one. So both are possible.
    """
    tried: int | None = None
    """The message that was delivered last. Only its deliveries are certainly counted."""


class TransportModel(Model):
    """A claim takes the first message of the group that was claimed longest ago."""

    def __init__(self) -> None:
        self.messages: dict[int, Message] = {}
        self.dead: dict[int, Message] = {}
        self.groups: dict[str, Group] = {}
        self.last_seq = 0

    def rows(self, now: float) -> dict[str, list[tuple[Any, ...]]]:
        messages = [(seq, it.group, it.holder, it.expiry) for seq, it in sorted(self.messages.items())]
        return {
            "SELECT seq, group_id, locked_by, lock_expiry FROM {messages}": messages,
            "SELECT group_id, priority FROM {groups}": sorted(
                (group, self.groups[group].priority) for group in {it.group for it in self.messages.values()}
            ),
        }

    def instants(self) -> Iterable[float]:
        return [it.expiry for it in self.messages.values() if it.expiry is not None]

    def _add(self, seq: int, message: Message) -> None:
        group = self.groups.setdefault(message.group, Group())
        if all(it.group != message.group for it in self.messages.values()):
            group.priority, group.turn = message.priority, (0.0, group.turn[1])
        self.messages[seq] = message

    def _publish(self, call: Call, _now: float) -> None:
        assert call.done
        for seq, (group, event, priority) in zip(call.found, call.given["messages"], strict=True):
            assert seq > self.last_seq, "the seq was used before"
            self.last_seq = seq
            self._add(seq, Message(group, event, priority))

    _publish_many = _publish

    def _claim(self, call: Call, now: float) -> None:
        self._deliver(call, [call.found] if call.found else [], 1, now)

    def _claim_many(self, call: Call, now: float) -> None:
        self._deliver(call, call.found, call.given["max_groups"], now)

    def _deliver(self, call: Call, found: list[Any], most: int, now: float) -> None:
        assert call.done
        for name, group in self.groups.items():  # times in the future count as now when the group can be claimed
            held = [it.is_held(now) for it in self.messages.values() if it.group == name]
            group.turn = min(group.turn[0], now), min(group.turn[1], now) if held and not any(held) else group.turn[1]
        for seq, name, event, expiry, attempt, has_expired in found:
            heads = self._heads(call.given["floor"], now)
            assert heads.get(name) == seq, f"expected one of {heads}"
            group, message = self.groups[name], self.messages[seq]
            earlier = [other for other in heads if self.groups[other].turn[1] < group.turn[0]]
            assert not earlier, f"these groups were claimed before: {earlier}"
            assert (event, expiry) == (message.event, now + call.given["visibility"])
            assert has_expired is (message.holder not in (None, PARKED))
            message.ended += has_expired
            is_exact = group.tried == seq or message.ended == 0
            assert attempt == message.ended + 1 if is_exact else 1 <= attempt <= message.ended + 1, message
            message.holder, message.expiry, message.ended = call.client, expiry, attempt - 1
            group.turn, group.tried = (now, now), seq
            for other in self.messages.values():
                if other.group == name:
                    other.is_overtaken = other is not message
        if len(found) < most:
            assert not self._heads(call.given["floor"], now), "there are more messages"

    def _heads(self, floor: int, now: float) -> dict[str, int]:
        """Return the groups of which a message can be claimed, with this message."""
        held = {it.group for it in self.messages.values() if it.is_held(now)}
        return {
            it.group: seq
            for seq, it in sorted(self.messages.items(), reverse=True)
            if it.group not in held and self.groups[it.group].priority >= floor
        }

    def _current(self, call: Call, *, may_be_gone: bool = True) -> list[int]:
        found = [(seq, self.messages[seq], until) for seq, until in call.given["fences"] if seq in self.messages]
        if call.outcome == "stale" and any(message.is_overtaken for _, message, _ in found):
            return []
        given = [(seq, (it.holder, it.expiry) == (call.client, until)) for seq, it, until in found]
        return self.settled(call, given, len(call.given["fences"]), may_be_gone=may_be_gone)

    def _ack(self, call: Call, _now: float) -> None:
        for seq in self._current(call):
            del self.messages[seq]

    _ack_many = _ack

    def _nack(self, call: Call, now: float) -> None:
        for seq in self._current(call):
            message, delay = self.messages[seq], call.given["delay"]
            message.ended += 1
            message.holder, message.expiry = (PARKED, now + delay) if delay else (None, None)

    def _extend(self, call: Call, now: float) -> None:
        for seq in self._current(call, may_be_gone=False):
            assert call.found == now + call.given["visibility"]
            self.messages[seq].expiry = call.found

    def _dead_letter(self, call: Call, _now: float) -> None:
        for seq in self._current(call):
            message = self.dead[seq] = self.messages.pop(seq)
            message.priority = self.groups[message.group].priority

    def _redrive(self, call: Call, _now: float) -> None:
        for seq in self._chosen_dead_letters(call):
            message = self.dead.pop(seq)
            message.free()
            message.ended = 0
            self._add(seq, message)

    def _delete_dead_letters(self, call: Call, _now: float) -> None:
        for seq in self._chosen_dead_letters(call):
            del self.dead[seq]

    def _chosen_dead_letters(self, call: Call) -> list[int]:
        chosen = [seq for seq in sorted(self.dead) if seq in (call.given["ids"] or self.dead)]
        assert call.found == len(chosen), f"expected {chosen}"
        return chosen

    def _release(self, call: Call, now: float) -> None:
        [seq] = call.given["ids"]
        message = self.messages.get(seq)
        assert call.found is (message is not None)
        if message is not None and message.is_held(now):
            message.ended += message.holder != PARKED
            message.free()

    def _delete(self, call: Call, _now: float) -> None:
        [seq] = call.given["ids"]
        assert call.found is (self.messages.pop(seq, None) is not None)


@dataclass
class Sent:
    """Times are epoch milliseconds. `given_back`: the last delivery ended with a nack or release, not by itself."""

    payload: str
    enqueued_at: int
    visible_at: int
    attempt: int = 0
    receipt: str | None = None
    given_back: bool = field(default=False, compare=False)


class QueueModel(Model):
    """A receive returns the visible messages in the order in which they were sent."""

    def __init__(self) -> None:
        self.messages: dict[int, Sent] = {}
        self.dead: dict[int, Sent] = {}
        self.receipts: set[str] = set()
        self.last_id = 0

    def rows(self, now: float) -> dict[str, list[tuple[Any, ...]]]:
        found = sorted(self.messages.items())
        return {
            "SELECT id, enqueued_at, visible_at, attempt, receipt_handle FROM {messages}": [
                (id, it.enqueued_at, it.visible_at, it.attempt, it.receipt) for id, it in found
            ]
        }

    def instants(self) -> Iterable[float]:
        return [it.visible_at / 1000 for it in self.messages.values()]

    def _send(self, call: Call, now: float) -> None:
        assert call.done
        for id, payload in zip(call.found, call.given["payloads"], strict=True):
            assert id > self.last_id, "the id was used before"
            self.last_id = id
            visible_at = milliseconds(now) + round(call.given["delay"] * 1000)
            self.messages[id] = Sent(payload, milliseconds(now), visible_at)

    _send_many = _send

    def _receive(self, call: Call, now: float) -> None:
        assert call.done
        due = sorted((it.enqueued_at, id) for id, it in self.messages.items() if it.visible_at <= milliseconds(now))
        assert [id for id, *_ in call.found] == [id for _, id in due][: call.given["most"]], f"expected {due}"
        for id, handle, attempt, payload, has_expired in call.found:
            sent = self.messages[id]
            assert (payload, attempt) == (sent.payload, sent.attempt + 1)
            assert has_expired is (attempt > 1 and not sent.given_back), sent
            assert handle not in self.receipts, "the receipt was used before"
            self.receipts.add(handle)
            sent.attempt, sent.receipt, sent.given_back = attempt, handle.partition(":")[2], False
            sent.visible_at = milliseconds(now) + round(call.given["visibility"] * 1000)

    def _current(self, call: Call, *, may_be_gone: bool = True) -> list[int]:
        handles = [(int(handle.partition(":")[0]), handle.partition(":")[2]) for handle in call.given["handles"]]
        given = [(id, self.messages[id].receipt == receipt) for id, receipt in handles if id in self.messages]
        if self.is_strict and call.operation != "extend":
            given = [(id, is_current and not self.messages[id].given_back) for id, is_current in given]
        return self.settled(call, given, len(handles), may_be_gone=may_be_gone)

    def _ack(self, call: Call, _now: float) -> None:
        for id in self._current(call):
            del self.messages[id]

    _ack_many = _ack

    def _nack(self, call: Call, now: float) -> None:
        for id in self._current(call):
            self.messages[id].visible_at = milliseconds(now) + round(call.given["delay"] * 1000)
            self.messages[id].given_back = True

    def _extend(self, call: Call, now: float) -> None:
        for id in self._current(call, may_be_gone=False):
            self.messages[id].visible_at = milliseconds(now) + round(call.given["visibility"] * 1000)
            self.messages[id].given_back = False

    def _dead_letter(self, call: Call, _now: float) -> None:
        for id in self._current(call):
            self.dead[id] = self.messages.pop(id)

    def _redrive(self, call: Call, now: float) -> None:
        for id in self._chosen_dead_letters(call):
            sent = self.dead.pop(id)
            visible_at = min(sent.enqueued_at, milliseconds(now))
            self.messages[id] = Sent(sent.payload, sent.enqueued_at, visible_at)

    def _delete_dead_letters(self, call: Call, _now: float) -> None:
        for id in self._chosen_dead_letters(call):
            del self.dead[id]

    def _chosen_dead_letters(self, call: Call) -> list[int]:
        chosen = [id for id in sorted(self.dead) if id in (call.given["ids"] or self.dead)]
        assert call.found == len(chosen), f"expected {chosen}"
        return chosen

    def _release(self, call: Call, now: float) -> None:
        [id] = call.given["ids"]
        sent = self.messages.get(id)
        assert call.found is (sent is not None)
        if sent is not None and sent.visible_at > milliseconds(now):
            sent.visible_at, sent.given_back = milliseconds(now), True

    def _delete(self, call: Call, _now: float) -> None:
        [id] = call.given["ids"]
        assert call.found is (self.messages.pop(id, None) is not None)


class KvModel(Model):
    """A dict with expiry times in epoch milliseconds. The clock must not go back."""

    def __init__(self) -> None:
        self.entries: dict[str, tuple[str, int | None]] = {}

    def rows(self, now: float) -> dict[str, list[tuple[Any, ...]]]:
        query = "SELECT key, value, expires_at FROM {kv} WHERE expires_at IS NULL OR expires_at > "
        live = [(key, *it) for key, it in sorted(self.entries.items()) if it[1] is None or it[1] > milliseconds(now)]
        return {f"{query}{milliseconds(now)}": [(key, value.encode(), expires_at) for key, value, expires_at in live]}

    def instants(self) -> Iterable[float]:
        return [expires_at / 1000 for _, expires_at in self.entries.values() if expires_at is not None]

    def check(self, call: Call, now: float) -> None:
        assert call.done
        for key, (_, expires_at) in list(self.entries.items()):
            if expires_at is not None and expires_at <= milliseconds(now):
                del self.entries[key]
        super().check(call, now)

    def _value(self, call: Call) -> str | None:
        return self.entries.get(call.given["key"], (None, None))[0]

    def _put(self, call: Call, now: float) -> None:
        ttl = call.given["ttl"]
        self.entries[call.given["key"]] = call.given["value"], None if ttl is None else milliseconds(now) + ttl

    def _put_many(self, call: Call, _now: float) -> None:
        self.entries |= {f"{call.given['key']}{number}": (call.given["value"], None) for number in range(BATCH)}

    def _put_if_absent(self, call: Call, now: float) -> None:
        assert call.found is (self._value(call) is None)
        if call.found:
            self._put(call, now)

    def _put_if_value(self, call: Call, now: float) -> None:
        assert call.found is (self._value(call) == call.given["old"])
        if call.found:
            self._put(call, now)

    def _increment(self, call: Call, _now: float) -> None:
        assert call.found == int(self._value(call) or 0) + 1
        self.entries[call.given["key"]] = str(call.found), None

    def _get(self, call: Call, _now: float) -> None:
        assert call.found == self._value(call)

    def _exists(self, call: Call, _now: float) -> None:
        assert call.found is (self._value(call) is not None)

    def _scan(self, call: Call, _now: float) -> None:
        assert call.found == [it for key, (it, _) in sorted(self.entries.items()) if key.startswith(call.given["key"])]

    def _delete(self, call: Call, _now: float) -> None:
        assert call.found is (self.entries.pop(call.given["key"], None) is not None)

    def _purge_expired(self, _call: Call, _now: float) -> None:
        """Expired keys are not in the model any more."""
