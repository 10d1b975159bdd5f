"""How a sentence refers to the messages of a queue: as calls with their refs, or as messages with their ids."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from qstore.common.wording import counted
from qstore.explore.rows.calls import is_task_queue
from qstore.explore.rows.reading import Reader


@dataclass(frozen=True, slots=True)
class Terms:
    """The words for the messages of a queue."""

    queue: str
    are_calls: bool

    @property
    def noun(self) -> str:
        """`call` or `message`."""
        return "call" if self.are_calls else "message"

    def name(self, id: int) -> str:
        """Return `the call default:7` or `message 7`."""
        return f"the call {self.queue}:{id}" if self.are_calls else f"message {id}"

    def subject(self, id: int) -> str:
        """Return the `name` for the start of a sentence."""
        name = self.name(id)
        return name[0].upper() + name[1:]

    def count(self, number: int) -> str:
        """Return `2 calls` or `2 messages`."""
        return counted(number, self.noun)


def terms_of(queue: Reader, message: Mapping[str, Any] | None = None) -> Terms:
    """Return the terms for a queue, or for one of its messages. A message without a kind is no call.

    In an ordered queue, such a message is the placeholder of a cancelled call.
    """
    can_be_call = message is None or bool(message["kind"]) or queue.location.kind.has_groups
    return Terms(queue.location.name, can_be_call and is_task_queue(queue))
