"""Redrives and deletes dead letters for the command `qstore dead-letters`."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import typer

from qstore import View
from qstore.calls.selection import Action, Selection
from qstore.calls.stored import CallId
from qstore.cli.acting import announce, apply, outcome, skipped_among
from qstore.cli.input import confirm
from qstore.cli.output import echo, per_queue, print_json
from qstore.cli.repositories import writable
from qstore.common.wording import counted
from qstore.discovery import StoreLocation
from qstore.discovery.search import display_target
from qstore.explore import actions
from qstore.explore.browse.dead_letters import DeadLetters
from qstore.explore.effects import first_refs, needed_among, pending_undos_among
from qstore.explore.effects.lookups import ids_in
from qstore.explore.rows.task_queues import task_queues

Chosen = Sequence[tuple[StoreLocation, DeadLetters]]


@dataclass(frozen=True, slots=True)
class DeadLetterChange:
    """Redrives or deletes the dead letters with `ids`, or else those that match the command's filters."""

    view: View
    place: str
    """The file, data directory or URL that `view` reads. A change opens it again, for writing."""
    prefix: str | None
    schema: str | None
    chosen: Chosen
    """The location of each chosen queue, and its dead letters that match the filters."""
    ids: list[int] | None
    max_per_queue: int | None
    """How many matches to change in each queue, lowest ids first. None means all. It does not apply to `ids`."""
    json: bool

    def redrive(self) -> None:
        """Return the dead letters to their queues. Calls that a plain retry leaves do not use up `max_per_queue`."""
        action = Action("retry", in_bulk=not self.ids)
        matches = self._matches()
        if self.max_per_queue:
            refused = actions.plan(self.view.places, action, matches).effects.unchanged
            matches = matches.without(self._beyond_maximum(matches.without(refused)))
        plan = announce(self.view.places, action, matches)
        self._apply(action, plan.selection, plan.effects.unchanged)
        if plan.effects.unchanged and self.ids:
            raise typer.Exit(1)

    def delete(self, *, keeps_awaited: bool, asks: bool, is_filtered: bool) -> None:
        """Delete the dead letters. The calls that are kept do not count towards `max_per_queue`."""
        action = Action("delete", in_bulk=not self.ids)
        matches = self._matches()
        kept = self._to_keep(matches, keeps_awaited=keeps_awaited)
        if kept:
            reasons = "waiting calls, unfinished workflows or pending undos" if keeps_awaited else "pending undos"
            echo(f"Keeping {counted(len(kept), 'dead call')} for {reasons}: {first_refs(kept)}.", err=True)
        matches = matches.without(kept)
        selection = announce(
            self.view.places, action, matches.without(self._beyond_maximum(matches)), asks=asks
        ).selection
        if asks and selection.count:
            self._confirm(selection)
            kept |= self._to_keep(selection, keeps_awaited=keeps_awaited)  # a call can have begun to wait meanwhile
        elif asks and is_filtered and not kept:
            typer.echo("No dead letter matches. Nothing was deleted.", err=True)
            return
        self._apply(action, selection.without(kept), kept)

    def _matches(self) -> Selection:
        """Choose the dead letters. In a queue of tasks, `max_per_queue` applies later."""
        selection = Selection()
        for queue, letters in self.chosen:
            if self.ids:
                selection.dead[queue.name] = ids_in(queue, "dead_letters", self.ids)
            else:
                maximum = None if queue in task_queues(self.view.places) else self.max_per_queue
                selection.dead[queue.name] = {id for batch in letters.batches(most=maximum) for id in batch}
        return selection

    def _beyond_maximum(self, calls: Selection) -> list[CallId]:
        """Return the calls of each queue that come after the first `max_per_queue`."""
        if self.ids or not self.max_per_queue:
            return []
        return [CallId(queue, id) for queue, ids in calls.dead.items() for id in sorted(ids)[self.max_per_queue :]]

    def _to_keep(self, matches: Selection, *, keeps_awaited: bool) -> set[CallId]:
        if keeps_awaited:
            return needed_among(self.view.places, matches)
        return set() if self.ids else set(pending_undos_among(self.view.places, matches))

    def _confirm(self, selection: Selection) -> None:
        counts = {queue.name: len(selection.dead[queue.name]) for queue, _ in self.chosen}
        which = counted(selection.count, "dead letter")
        if any(queue.needs_name for queue, _ in self.chosen):
            which += f" of {', '.join(counts)}"
        confirm(f"Delete {which} in {display_target(self.place)}{per_queue(counts)}?", "Nothing was deleted.")

    def _apply(self, action: Action, selection: Selection, left: Collection[CallId]) -> None:
        """Change the counted dead letters, and print a line for each queue."""
        done, left_as = ("deleted", "kept") if action.verb == "delete" else ("returned to the queue", "refused")
        left_counts = Counter(call.queue for call in left)
        with writable(self.view, self.place, self.prefix, self.schema) as locations:
            for queue, _ in self.chosen:
                of_queue = Selection(counted_at=selection.counted_at)
                of_queue.dead[queue.name] = selection.dead[queue.name]
                changes = apply(locations, action, of_queue)
                left_count = left_counts[queue.name] + len(changes.refusals)
                fields, text = outcome(**{left_as: left_count}, skipped=skipped_among(of_queue, changes))
                if self.json:
                    print_json({"store": queue.store, **queue.label, "count": changes.changed, **fields})
                else:
                    typer.echo(f"{queue.name}: {changes.changed:,} {done}{text}")
                exit_if_missing(len(set(self.ids or ())) - changes.changed - left_count)


def exit_if_missing(count: int) -> None:
    """Exit with code 1 if some of the given ids are no dead letters."""
    if count > 0:
        typer.echo(f"{count:,} of these ids {'is' if count == 1 else 'are'} not in the dead letters", err=True)
        raise typer.Exit(1)
