"""The methods of a view that show what is in the stores now: the summary, data frames and charts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Literal

from qstore.explore import frames
from qstore.explore.activity_view import plots
from qstore.explore.browse.dead_letters import narrowed
from qstore.explore.frames import Library
from qstore.explore.rows import aggregates
from qstore.explore.rows.filters import Since, of_localqueue, of_transport
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import KINDS, Payload
from qstore.explore.summary import Summary, summarise_each
from qstore.stores import LOCALQUEUE, TRANSPORT
from qstore.validation import HIGHEST_INTEGER, Seconds, check_int

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Text = Literal["text", "json"]


class ContentsView(ABC):
    """The part of `View` that reads whole stores."""

    def summary(self, *, queue: str | None = None) -> list[Summary]:
        """Return the number of rows by state, the ages and the sizes of each store.

        If a store cannot be read, its summary has only the `error`. If none can be read, the error is raised.
        """
        return summarise_each(self._choose(None, queue))

    def messages(
        self,
        *,
        queue: str | None = None,
        library: Library | None = None,
        payload: Text | None = "text",
        chunk: int | None = None,
        state: str | None = None,
        group_id: str | None = None,
    ) -> Any:
        """Return the messages of the transport in order of `seq`, as a data frame of pandas or polars.

        `library`: `"pandas"` or `"polars"`. By default, pandas if it is installed, otherwise polars. `payload="json"`
        adds a column for each field of the events (`event.kind`, `event.data.total`), and `payload=None` leaves out the
        events. With `chunk`, you get an iterator of data frames with at most this number of rows.

        The column `state` is ready (it can be claimed now), waiting (another message of its group comes first), in
        flight, delayed, stuck (locked without an expiry), or orphaned (its group has no row in the groups table).
        `state=` and `group_id=` choose rows in SQL.
        """
        readers = [of_transport(each, state, group_id) for each in self._choose(TRANSPORT.name, queue)]
        return _frame_of("messages", readers, library, payload, chunk)

    def groups(self, *, queue: str | None = None, library: Library | None = None, chunk: int | None = None) -> Any:
        """Return the groups of the transport, with their number of messages, next message, worker and last claim.

        The groups that have been blocked longest come first.
        """
        return self._frame("groups", queue, library, None, chunk)

    def queue(
        self,
        *,
        queue: str | None = None,
        library: Library | None = None,
        payload: Text | None = "text",
        chunk: int | None = None,
        state: str | None = None,
        since: Since | None = None,
    ) -> Any:
        """Return the messages of the queue in order of `id`. See `messages`. `since`: only those sent since then.

        The column `state` is ready (it can be received now), in flight (a worker has it), or delayed (it was sent with
        a delay, or waits for its next attempt).
        """
        readers = [of_localqueue(each, state, since) for each in self._choose(LOCALQUEUE.name, queue)]
        return _frame_of("queue", readers, library, payload, chunk)

    def keys(
        self,
        prefix: str = "",
        *,
        library: Library | None = None,
        payload: Payload | None = None,
        chunk: int | None = None,
    ) -> Any:
        """Return the keys that start with a prefix, in order. Expired keys are included.

        To include the values, pass `payload="bytes"`, `"text"` or `"json"`. The last one adds a column for each field,
        and converts the values to numbers if all of them are numbers.

        In the format `localkv.v2`, the column `version` has the stored version. It is not the token for `if_version=`.
        """
        return self._frame("keys", None, library, payload, chunk, prefix)

    def dead_messages(
        self,
        *,
        queue: str | None = None,
        library: Library | None = None,
        payload: Text | None = "text",
        chunk: int | None = None,
        reason: str | None = None,
        kind: str | None = None,
        older_than: Seconds | None = None,
    ) -> Any:
        """Return the dead letters of the transport in order of `seq`. See `messages` and `dead_letters`."""
        readers = [narrowed(each, reason, kind, older_than) for each in self._choose(TRANSPORT.name, queue)]
        return _frame_of("dead_messages", readers, library, payload, chunk)

    def dead_queue(
        self,
        *,
        queue: str | None = None,
        library: Library | None = None,
        payload: Text | None = "text",
        chunk: int | None = None,
        reason: str | None = None,
        kind: str | None = None,
        older_than: Seconds | None = None,
    ) -> Any:
        """Return the dead letters of the queue in order of `id`. See `messages` and `dead_letters`."""
        readers = [narrowed(each, reason, kind, older_than) for each in self._choose(LOCALQUEUE.name, queue)]
        return _frame_of("dead_queue", readers, library, payload, chunk)

    def plot_depth(self, *, queue: str | None = None, ax: Axes | None = None) -> Axes:
        """Draw a bar for each store with its number of rows in each state."""
        drawn: Axes = plots(over_time=False).depth(self.summary(queue=queue), ax)
        return drawn

    def plot_age(self, *, queue: str | None = None, ax: Axes | None = None) -> Axes:
        """Draw the ages of the messages in localqueues. Without one, the time since the last claim of each group.

        The transport does not store when a message was published.
        """
        kind = "queue" if any(each.place.kind.has_ages for each in self._choose(None, queue)) else "groups"
        readers = self._choose(KINDS[kind].store, queue)
        counted = [row for reader in readers for row in aggregates.ages(kind, reader)]
        drawn: Axes = plots(over_time=False).age(kind, [reader.place.name for reader in readers], counted, ax)
        return drawn

    def plot_groups(self, *, queue: str | None = None, most: int | None = 20, ax: Axes | None = None) -> Axes:
        """Draw the groups with the most messages (`most`: how many groups), split by the state of their messages."""
        limit = HIGHEST_INTEGER if most is None else min(check_int("most", most, at_least=0), HIGHEST_INTEGER)
        drawn: Axes = plots(over_time=False).groups(
            *aggregates.largest_groups(self._choose(TRANSPORT.name, queue), limit), ax
        )
        return drawn

    @abstractmethod
    def _choose(self, store: str | None, queue: str | None) -> list[Reader]:
        """Return the readers of a kind of store (None: of all kinds), or that of one queue. There is at least one."""

    def _frame(
        self, kind: str, queue: str | None, library: Any, payload: Any, chunk: int | None, prefix: str = ""
    ) -> Any:
        return _frame_of(kind, self._choose(KINDS[kind].store, queue), library, payload, chunk, prefix)


def _frame_of(kind: str, readers: list[Reader], library: Any, payload: Any, chunk: int | None, prefix: str = "") -> Any:
    frames.check(payload, chunk, of_bytes=kind == "keys")
    if chunk is None:
        return frames.frame(kind, readers, library=library, payload=payload, prefix=prefix)
    return frames.frames(kind, readers, library=library, payload=payload, prefix=prefix, chunk=chunk)
