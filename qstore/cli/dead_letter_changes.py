"""Redrives and deletes dead letters for the command `qstore dead-letters`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

import typer

from qstore import View
from qstore.calls.stored import CallId
from qstore.calls.stores import in_batches
from qstore.cli.effects import warn_of_effects
from qstore.cli.input import confirm
from qstore.cli.output import MOST_ROWS, echo, per_queue, print_json
from qstore.cli.repositories import open_repository
from qstore.common.wording import counted
from qstore.discovery import StoreLocation
from qstore.discovery.search import display_target
from qstore.explore.browse.dead_letters import BATCH, DeadLetters
from qstore.explore.deletions import Deleter
from qstore.explore.effects import Selection, first_refs, needed_among
from qstore.explore.rows.task_queues import task_queues

Chosen = Sequence[tuple[StoreLocation, DeadLetters]]

_Done = Literal["deleted", "returned to the queue"]


@dataclass(frozen=True, slots=True)
class Changing:
    """The dead letters that the command's arguments choose: those with `ids`, or else the first `most` matches."""

    view: View
    place: str
    prefix: str | None
    schema: str | None
    chosen: Chosen
    ids: list[int] | None
    most: int | None
    json: bool

    def redrive(self) -> None:
        """Return the dead letters to their queues."""
        warn_of_effects("retry", lambda: self._selection(self.most))
        self._change_each_queue("returned to the queue")

    def delete(self, *, asks: bool, is_filtered: bool) -> None:
        """Delete the dead letters."""
        effects = warn_of_effects("delete", lambda: self._selection(self.most))
        if effects is not None and effects.sentences():
            echo("--keep-awaited would delete only the dead calls that have no such effect.", err=True)
        if asks:
            self._confirm_all(is_filtered=is_filtered)
        self._change_each_queue("deleted")

    def delete_unneeded(self, *, asks: bool) -> None:
        """Delete the dead letters in the queues of tasks whose deletion has no effect on any call."""
        queues = self._task_queues()
        matches = self._selection(None)
        needed = needed_among(matches)
        kept = Counter(call.queue for call in needed)
        to_delete = {queue.name: _without(needed, queue, matches.dead[queue.name])[: self.most] for queue in queues}
        counts = {name: len(ids) for name, ids in to_delete.items()}
        if needed:
            reasons = "for waiting calls, unfinished workflows or pending undos"
            echo(f"Keeping {counted(len(needed), 'dead call')} {reasons}: {first_refs(needed)}.", err=True)
        if asks and any(counts.values()):
            self._confirm(counted(sum(counts.values()), "dead letter"), counts)
            needed = needed_among(matches)  # a call can have begun to wait while the operator was asked
        for queue in queues:
            ids = _without(needed, queue, to_delete[queue.name])
            kept_now = kept[queue.name] + counts[queue.name] - len(ids)
            count = self._change(queue, in_batches(ids, BATCH), "deleted")
            if self.json:
                print_json({"store": queue.store, **queue.label, "count": count, "kept": kept_now})
            else:
                typer.echo(f"{queue.name}: {count:,} deleted, {kept_now:,} kept")
            exit_if_missing(len(set(self.ids or ())) - count - kept_now)

    def _task_queues(self) -> list[StoreLocation]:
        """Return the chosen queues of tasks, and name the others."""
        with_tasks = task_queues(self.view.places)
        skipped = [queue.name for queue, _ in self.chosen if queue not in with_tasks]
        if skipped:
            echo(f"--keep-awaited skips the queues without tasks: {', '.join(skipped)}", err=True)
        return [queue for queue, _ in self.chosen if queue in with_tasks]

    def _batches(self, letters: DeadLetters, most: int | None) -> Iterable[Sequence[int]]:
        """Return the ids, the lowest first: a worker must not get a later message of a group before an earlier one."""
        if self.ids:
            return in_batches(sorted(set(self.ids)), BATCH)
        return letters.batches(BATCH, most=most)

    def _selection(self, most: int | None) -> Selection:
        batches = {queue.name: self._batches(letters, most) for queue, letters in self.chosen}
        return Selection.of_dead_letters(self.view.places, batches)

    def _confirm_all(self, *, is_filtered: bool) -> None:
        which = f"the first {self.most:,} dead letters" if self.most else "all dead letters"
        counts = {queue.name: min(letters.count(), self.most or MOST_ROWS) for queue, letters in self.chosen}
        if is_filtered:
            count = sum(counts.values())
            if not count:
                typer.echo("No dead letter matches. Nothing was deleted.", err=True)
                raise typer.Exit
            which = counted(count, "dead letter")
        if any(queue.needs_name for queue, _ in self.chosen):
            which += f" of {', '.join(counts)}"
        self._confirm(which, counts)

    def _confirm(self, which: str, counts: dict[str, int]) -> None:
        confirm(f"Delete {which} in {display_target(self.place)}{per_queue(counts)}?", "Nothing was deleted.")

    def _change_each_queue(self, done: _Done) -> None:
        for queue, letters in self.chosen:
            count = self._change(queue, self._batches(letters, self.most), done)
            if self.json:
                print_json({"store": queue.store, **queue.label, "count": count})
            else:
                typer.echo(f"{queue.name}: {count:,} {done}")
            exit_if_missing(len(set(self.ids or ())) - count)

    def _change(self, queue: StoreLocation, batches: Iterable[Sequence[int]], done: _Done) -> int:
        """Redrive or delete dead letters, and count them. After an error, say how many were changed before it."""
        with open_repository(queue.kind.repository, self.place, self.prefix, self.schema, queue=queue.name) as opened:
            change = opened.redrive
            if done == "deleted":
                change = Deleter(self.view.places, queue, opened).delete_dead_letters
            count = 0
            try:
                for batch in batches:
                    count += change(batch)
            except (Exception, KeyboardInterrupt):
                if count:
                    stopped = f"{queue.name}: stopped after {count:,} were {done}."
                    typer.echo(f"{stopped} The others are still dead letters.", err=True)
                raise
        return count


def exit_if_missing(count: int) -> None:
    """Exit with code 1 if some of the given ids are no dead letters."""
    if count > 0:
        typer.echo(f"{count:,} of these ids {'is' if count == 1 else 'are'} not in the dead letters", err=True)
        raise typer.Exit(1)


def _without(needed: set[CallId], queue: StoreLocation, ids: Iterable[int]) -> list[int]:
    """Return the ids of a queue that are not those of `needed` calls, the lowest first."""
    return sorted(id for id in ids if (queue.name, id) not in needed)
