"""The methods of a view that return data frames."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any, Literal

from qstore.calls.filter import CallFilter
from qstore.calls.operations import Calls
from qstore.explore import frames
from qstore.explore.activity import Activity, limits
from qstore.explore.activity.tables import ATTEMPTS, PAUSES, TOTALS, WORKERS
from qstore.explore.frames import Library
from qstore.explore.rows import calls
from qstore.explore.rows.filters import filter_dead_letters, of_localqueue, of_transport
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import KINDS, Payload
from qstore.stores import LOCALQUEUE, TRANSPORT
from qstore.validation import HIGHEST_INTEGER, Seconds, Since

Text = Literal["text", "json"]


class FrameMethods(ABC):
    """The part of `View` that needs pandas or polars."""

    activity: Activity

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
        older_than: Seconds | str | None = None,
    ) -> Any:
        """Return the dead letters of the transport in order of `seq`. See `messages` and `dead_letters`."""
        readers = [filter_dead_letters(each, reason, kind, older_than) for each in self._choose(TRANSPORT.name, queue)]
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
        older_than: Seconds | str | None = None,
    ) -> Any:
        """Return the dead letters of the queue in order of `id`. See `messages` and `dead_letters`."""
        readers = [filter_dead_letters(each, reason, kind, older_than) for each in self._choose(LOCALQUEUE.name, queue)]
        return _frame_of("dead_queue", readers, library, payload, chunk)

    def calls(
        self,
        *,
        task: str | None = None,
        queue: str | None = None,
        state: str | Iterable[str] | None = None,
        group: str | None = None,
        arguments: Mapping[str, Any] | None = None,
        since: Since | None = None,
        until: Since | None = None,
        limit: int | None = None,
        library: Library | None = None,
    ) -> Any:
        """Return the calls of tasks that match all filters as a data frame, the newest first. See `Tasks.find`.

        It has the attributes of `CallStatus`, and `wait` and `duration` in seconds. `arguments` and `progress` are
        dicts in pandas, and JSON in polars. FormatError if the stores lack the revision for calls.
        """
        filter = CallFilter(
            task=task, queue=queue, state=state, group=group, arguments=arguments, since=since, until=until
        )
        readers = self._choose(None, None)
        source = Calls([each.place for each in readers], readers[0].clock)
        found = source.find(filter, HIGHEST_INTEGER - 1 if limit is None else limit).calls
        return frames.of_records(calls.COLUMNS, [calls.as_record(each) for each in found], library)

    def attempts(
        self,
        *,
        queue: str | None = None,
        kind: str | None = None,
        outcome: str | None = None,
        failed: bool | None = None,
        since: Since | None = None,
        message_id: int | None = None,
        group_id: str | None = None,
        error: str | None = None,
        limit: int | None = None,
        library: Library | None = None,
    ) -> Any:
        """Return the recorded attempts that match all filters as a data frame, the newest first.

        `outcome`: `"succeeded"`, `"failed"` or `"dead-lettered"`. `failed=True` chooses the last two. `since`: seconds
        or a timedelta before now, or an aware datetime. `error`: a part of the error. `kind=""` chooses the messages
        without a kind. The column `duration` has seconds. Successes are only recorded by workers with `history=`.
        """
        found = self.activity.attempts(
            queue=queue,
            kind=kind,
            outcome=outcome,
            failed=failed,
            since=since,
            message_id=message_id,
            group_id=group_id,
            error=error,
            limit=limit,
        )
        return frames.of_records(ATTEMPTS.columns, found, library)

    def totals(
        self,
        *,
        queue: str | None = None,
        kind: str | None = None,
        since: Since | None = None,
        library: Library | None = None,
    ) -> Any:
        """Return a data frame with a row for each minute, queue and kind, the oldest first.

        It has the numbers of attempts that `succeeded` and `failed`, and their `total_duration` and `longest_duration`
        in seconds. The row with the kind `""` counts the messages without a kind, and has the `backlog` of the queue.
        """
        return frames.of_records(TOTALS.columns, self.activity.totals(queue=queue, kind=kind, since=since), library)

    def workers(self, *, queue: str | None = None, library: Library | None = None) -> Any:
        """Return a data frame of the workers, with the `messages` that each was handling at `seen_at`.

        A worker `is_alive` if it has not stopped, and was seen within 60 seconds. `kinds` is empty if it takes any.
        """
        return frames.of_records(WORKERS.columns, self.activity.workers(queue=queue), library)

    def pauses(self, *, queue: str | None = None, library: Library | None = None) -> Any:
        """Return a data frame of the paused queues, with the reason and the time."""
        return frames.of_records(PAUSES.columns, self.activity.pauses(queue=queue), library)

    def limits(self, *, queue: str | None = None, library: Library | None = None) -> Any:
        """Return a data frame with a row for each limit and key under which calls are `running` or `waiting`.

        `key` is the argument of the parameter `by`, as text. `first_call` is the ref of the first call in line,
        and `tasks` are those of the waiting calls. The rows with the earliest `waiting_since` come first.
        """
        return frames.of_records(limits.COLUMNS, self.activity.limits(queue=queue), library)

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
