"""Redrives and deletes dead letters for the command `qstore dead-letters`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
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
from qstore.explore.effects import Selection, first_refs, needed_among, pending_undos_among, refused_among
from qstore.explore.redrives import Redriver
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
        """Return the dead letters to their queues. A call that a plain retry leaves does not count towards `most`."""
        matches = self._selection(self.most)
        refused = refused_among(matches)
        if refused and self.most:
            matches = self._selection(None)
            refused = refused_among(matches)
        chosen = self._first(matches.without(refused))
        warn_of_effects("retry", lambda: chosen.including(refused))
        self._change_each_queue("returned to the queue", chosen, refused)
        if refused and self.ids:
            raise typer.Exit(1)

    def delete(self, *, keeps_awaited: bool, asks: bool, is_filtered: bool) -> None:
        """Delete the dead letters. The calls that are kept do not count towards `most`."""
        matches = self._selection(None)
        kept = self._to_keep(matches, keeps_awaited=keeps_awaited)
        if kept:
            reasons = "waiting calls, unfinished workflows or pending undos" if keeps_awaited else "pending undos"
            echo(f"Keeping {counted(len(kept), 'dead call')} for {reasons}: {first_refs(kept)}.", err=True)
        chosen = self._first(matches.without(kept))
        if not keeps_awaited:
            warn_of_effects("delete", lambda: chosen)
        if asks:
            self._confirm(chosen, is_filtered=is_filtered, are_some_kept=bool(kept))
            kept |= self._to_keep(chosen, keeps_awaited=keeps_awaited)  # a call can have begun to wait meanwhile
        self._change_each_queue("deleted", chosen.without(kept), kept)

    def _to_keep(self, matches: Selection, *, keeps_awaited: bool) -> set[CallId]:
        if keeps_awaited:
            return needed_among(matches)
        return set() if self.ids else set(pending_undos_among(matches))

    def _first(self, calls: Selection) -> Selection:
        """Return the first `most` calls of each queue."""
        if self.ids:
            return calls
        first = Selection(calls.places)
        for queue, ids in calls.dead.items():
            first.dead[queue] = set(sorted(ids)[: self.most])
        return first

    def _has_tasks(self, queue: StoreLocation) -> bool:
        return queue in task_queues(self.view.places)

    def _batches(self, letters: DeadLetters, most: int | None) -> Iterable[Sequence[int]]:
        """Return the ids, the lowest first: a worker must not get a later message of a group before an earlier one."""
        if self.ids:
            return in_batches(sorted(set(self.ids)), BATCH)
        return letters.batches(BATCH, most=most)

    def _selection(self, most: int | None) -> Selection:
        batches = {queue.name: self._batches(letters, most) for queue, letters in self.chosen}
        return Selection.of_dead_letters(self.view.places, batches)

    def _confirm(self, calls: Selection, *, is_filtered: bool, are_some_kept: bool) -> None:
        """Ask before a deletion. `calls`: what it deletes in the queues of tasks."""
        counts = {}
        for queue, letters in self.chosen:
            count = len(calls.dead[queue.name]) if self._has_tasks(queue) else letters.count()
            counts[queue.name] = min(count, self.most or MOST_ROWS)
        total = sum(counts.values())
        if are_some_kept and not total:
            return
        if is_filtered and not total:
            typer.echo("No dead letter matches. Nothing was deleted.", err=True)
            raise typer.Exit
        which = f"the first {self.most:,} dead letters" if self.most else "all dead letters"
        if is_filtered or are_some_kept:
            which = counted(total, "dead letter")
        if any(queue.needs_name for queue, _ in self.chosen):
            which += f" of {', '.join(counts)}"
        confirm(f"Delete {which} in {display_target(self.place)}{per_queue(counts)}?", "Nothing was deleted.")

    def _change_each_queue(self, done: _Done, calls: Selection, left: set[CallId]) -> None:
        """Change `calls` in the queues of tasks, and the chosen dead letters in the other queues."""
        left_counts = Counter(call.queue for call in left)
        for queue, letters in self.chosen:
            if self._has_tasks(queue):
                count = self._change(queue, in_batches(sorted(calls.dead[queue.name]), BATCH), done)
            else:
                count = self._change(queue, self._batches(letters, self.most), done)
            record = {"store": queue.store, **queue.label, "count": count}
            text = f"{queue.name}: {count:,} {done}"
            left_count = left_counts[queue.name]
            if left_count:
                word = "kept" if done == "deleted" else "refused"
                record[word] = left_count
                text += f", {left_count:,} {word}"
            print_json(record) if self.json else typer.echo(text)
            exit_if_missing(len(set(self.ids or ())) - count - left_count)

    def _change(self, queue: StoreLocation, batches: Iterable[Sequence[int]], done: _Done) -> int:
        """Redrive or delete dead letters, and count them. After an error, say how many were changed before it."""
        with open_repository(queue.kind.repository, self.place, self.prefix, self.schema, queue=queue.name) as opened:
            change: Callable[[Sequence[int]], int]
            if done == "deleted":
                deleter = Deleter(self.view.places, queue, opened)
                change = partial(deleter.delete_dead_letters, in_bulk=not self.ids)
            else:
                change = Redriver(self.view.places, queue, opened).redrive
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
