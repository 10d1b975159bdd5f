"""`View.explain`: finds the store that has the subject of a question, and adds what is known about its call."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from qstore.calls.records import parse_ref
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput
from qstore.explore.browse import listing
from qstore.explore.explain.activity import with_activity
from qstore.explore.explain.blockers import with_blockers
from qstore.explore.explain.calls import with_call
from qstore.explore.explain.explanation import Explanation
from qstore.explore.explain.localqueue import explain_queued
from qstore.explore.explain.transport import explain_group, explain_key, explain_message
from qstore.explore.rows.filters import check_id, check_ref
from qstore.explore.rows.reading import Reader, ambiguous
from qstore.explore.rows.terms import Terms, terms_of
from qstore.stores import LOCALKV, LOCALQUEUE, QUEUES, TRANSPORT


class ExplainMethods(ABC):
    """The part of `View` that explains."""

    def explain(
        self,
        group_id: str | None = None,
        *,
        ref: str | None = None,
        seq: int | None = None,
        id: int | None = None,
        key: str | None = None,
        queue: str | None = None,
        min_priority: int = 0,
        capped: bool = False,
    ) -> Explanation:
        """Explain what a call, group or message is waiting for, or when a key expires.

        Pass exactly one of `group_id`, `ref`, `seq`, `id` and `key`. For a call, the explanation also names its
        deadline. If the message no longer exists, the state is `absent`, and `data["call_state"]` says whether its call
        has succeeded, was cancelled or has expired.

        For a call that is parked or behind another call, `data` has lists of refs: `blocked_by` has the first 20 calls
        that it waits for now, `dead_chain` leads to a dead call that holds it back, and `cycle` has calls that wait for
        each other. `failed_dependency` is the ref of a cancelled or expired call whose success it needs, or None.

        Args:
            group_id: A group of a transport or ordered queue. If no group has this name, the ref of a call.
            ref: A call, such as `default:41`.
            seq: A message of a transport or ordered queue.
            id: A message of the queue that `queue` names. Without `queue`, a message of a localqueue, or of a transport
                if the view has no localqueue.
            key: A key of the localkv.
            queue: The name of the queue. It is needed only if several queues have this group or message.
            min_priority: The value that your workers pass to `claim`.
            capped: Count at most 10,000 groups that come before this one, which is quicker in a large transport.

        Returns:
            An explanation with a `state`, a `sentence`, the `data` behind it, and the arguments of a `command` that
                helps. Print it to get the sentence and the command. In the command, replace `PLACE` with the path or
                URL of your stores, and add `--prefix` if you have passed `naming=`.

        Raises:
            InvalidInput: Not exactly one subject was passed, or several queues have it and `queue` is missing.

        Example:
            ```python
            sent = charge.options(delay=60).send(engine, order_id=17)
            print(view.explain(ref=sent.ref))
            ```
        """
        asked = [value for value in (group_id, ref, seq, id, key) if value is not None]
        if len(asked) != 1:
            raise InvalidInput(
                "group_id",
                f"expected one of group_id, ref, seq, id and key, found {len(asked) or 'none. See view.groups()'}",
            )
        if ref is not None:
            queue, id = check_ref(ref, queue)
        if group_id is not None:
            return self._explain_group_or_call(group_id, queue, min_priority, capped=capped)
        if id is not None and {reader.location.store for reader in self._choose(None, queue)} & set(QUEUES) == {
            TRANSPORT.name
        }:
            seq = id
        if seq is not None:
            readers = self._choose(TRANSPORT.name, queue)
            seq = check_id("seq", seq)
            return _explain(
                self.places,
                readers,
                lambda reader, terms: explain_message(reader, terms, seq, min_priority, capped=capped),
                seq,
            )
        if id is not None:
            readers = self._choose(LOCALQUEUE.name, queue)
            id = check_id("id", id)
            return _explain(self.places, readers, lambda reader, terms: explain_queued(reader, terms, id), id)
        return _explain(
            self.places, self._choose(LOCALKV.name, queue), lambda reader, _: explain_key(reader, key or "")
        )

    def _explain_group_or_call(self, name: str, queue: str | None, min_priority: int, *, capped: bool) -> Explanation:
        named = parse_ref(name) if isinstance(name, str) else None
        is_ref = named is not None and named[0] in self.queues and queue in (None, named[0])
        if is_ref and all(reader.location.store != TRANSPORT.name for reader in self._choose(None, queue)):
            return self.explain(ref=name, min_priority=min_priority, capped=capped)
        readers = self._choose(TRANSPORT.name, queue)
        group = _explain(
            self.places,
            readers,
            lambda reader, terms: explain_group(reader, terms, name, min_priority, capped=capped),
        )
        if not is_ref or group.state != "absent":
            return group
        call = self.explain(ref=name, min_priority=min_priority, capped=capped)
        return call if call.state != "absent" or "call_state" in call.data else group

    @property
    @abstractmethod
    def queues(self) -> tuple[str, ...]:
        """The names of the queues."""

    @property
    @abstractmethod
    def places(self) -> tuple[StoreLocation, ...]:
        """The locations of the stores."""

    @abstractmethod
    def _choose(self, store: str | None, queue: str | None) -> list[Reader]:
        """Return the readers of one kind of store (None: all kinds), or of one queue. The list is never empty."""


class _Answer(NamedTuple):
    """One store's answer about the subject of a question. `message`: its row, if the subject is a message."""

    reader: Reader
    terms: Terms
    message: dict[str, Any] | None
    explanation: Explanation

    @property
    def is_ended_call(self) -> bool:
        """Whether the subject is a call whose end is still known."""
        return "call_state" in with_call(self.reader, self.terms, self.explanation, self.message).data


def _ask(reader: Reader, explain: Callable[[Reader, Terms], Explanation], id: int | None) -> _Answer:
    message = None if id is None else listing.message(reader, id)
    terms = terms_of(reader, message)
    return _Answer(reader, terms, message, explain(reader, terms))


def _explain(
    locations: tuple[StoreLocation, ...],
    readers: list[Reader],
    explain: Callable[[Reader, Terms], Explanation],
    id: int | None = None,
) -> Explanation:
    """Explain the message `id`, a group or a key in the one store that has it. InvalidInput if several have it."""
    answers = [_ask(reader, explain, id) for reader in readers]
    present = [answer for answer in answers if answer.explanation.state != "absent"]
    if len(present) > 1:
        raise ambiguous([answer.reader for answer in present], "each of them has it")
    if not present and len(answers) > 1:
        present = [answer for answer in answers if answer.is_ended_call]
        if len(present) != 1:
            return answers[0].explanation
    reader, terms, message, explanation = (present or answers)[0]
    if reader.location.kind.is_queue:
        explanation = with_activity(reader, terms, explanation)
        explanation = with_blockers(reader, locations, explanation)
        explanation = with_call(reader, terms, explanation, message)
    return replace(explanation, data={**explanation.data, **reader.location.label})
