"""The methods of a view that show what workers have done: data frames and charts of the activity store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from qstore.errors import BackendUnsupported
from qstore.explore import frames
from qstore.explore.activity import Activity, timelines
from qstore.explore.activity.tables import ATTEMPTS, PAUSES, TOTALS, WORKERS, Source
from qstore.explore.frames import Library
from qstore.explore.rows.filters import Since

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class ActivityView:
    """The part of `View` that reads activity stores."""

    activity: Activity
    """`attempts`, `totals`, `workers` and `pauses` as lists of dicts, which need no library."""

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

    def plot_throughput(
        self, *, queue: str | None = None, kind: str | None = None, since: Since | None = None, ax: Axes | None = None
    ) -> Axes:
        """Draw how many attempts succeeded and failed over time. The filters are those of `attempts`."""
        sources = self.activity.sources(queue)
        timeline = timelines.throughput(sources, kind, since)
        drawn: Axes = plots().throughput(timeline, self._scope(queue, kind), _empty(sources, "attempts"), ax)
        return drawn

    def plot_failures(
        self,
        *,
        queue: str | None = None,
        kind: str | None = None,
        since: Since | None = None,
        by: Literal["error", "kind", "queue"] = "error",
        ax: Axes | None = None,
    ) -> Axes:
        """Draw the failed attempts over time. The six most frequent errors or kinds have colours of their own."""
        sources = self.activity.sources(queue)
        timeline = timelines.failures(sources, kind, since, by)
        drawn: Axes = plots().failures(timeline, by, self._scope(queue, kind), _empty(sources, "failures"), ax)
        return drawn

    def plot_durations(
        self, *, queue: str | None = None, kind: str | None = None, since: Since | None = None, ax: Axes | None = None
    ) -> Axes:
        """Draw the mean and the longest duration of attempts over time, for the six kinds that took the most time."""
        sources = self.activity.sources(queue)
        timeline = timelines.durations(sources, kind, since)
        drawn: Axes = plots().durations(timeline, self._scope(queue, kind), _empty(sources, "attempts"), ax)
        return drawn

    def plot_backlog(self, *, queue: str | None = None, since: Since | None = None, ax: Axes | None = None) -> Axes:
        """Draw the number of ready messages of each queue over time. Workers count them, so without one it has gaps."""
        sources = self.activity.sources(queue)
        timeline = timelines.backlog(sources, since)
        drawn: Axes = plots().backlog(timeline, self._scope(queue, None), _empty(sources, "backlog"), ax)
        return drawn

    @staticmethod
    def _scope(queue: str | None, kind: str | None) -> str:
        queues = "all queues" if queue is None else f"the queue {queue}"
        return queues if kind is None else f"{kind[:40] or 'messages without a kind'} in {queues}"


def _empty(sources: list[Source], rows: str) -> str:
    if sources:
        return f"no {rows} recorded in this time"
    return "There is no activity store. To add one:\nqstore migrate upgrade PLACE --store activity"


def plots(*, over_time: bool = True) -> Any:
    """Return a module that draws charts. BackendUnsupported if matplotlib is not installed."""
    try:
        from qstore.explore.charts import plots as of_now  # noqa: PLC0415  matplotlib is an optional dependency
        from qstore.explore.charts import timeline_plots  # noqa: PLC0415  the same
    except ModuleNotFoundError as error:
        raise BackendUnsupported(
            f"expected the package matplotlib, found no {error.name}: pip install 'qstore[notebook]'"
        ) from error
    return timeline_plots if over_time else of_now
