"""Shows the plan of an action on stderr, and applies it."""

import json
from collections.abc import Sequence
from contextlib import nullcontext

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress

from qstore.calls.operations import Calls, Changes
from qstore.calls.selection import Action, Selection
from qstore.cli.output import echo
from qstore.discovery import StoreLocation
from qstore.explore import actions

RULE = 'The command first says on stderr what that sets in motion: see "Give up a call" in the guide "Retries".'
"""A sentence for the help of the commands."""

_LONGEST_ARGUMENTS = 100


def announce(
    locations: Sequence[StoreLocation], action: Action, selection: Selection, *, asks: bool = False
) -> actions.Plan:
    """Print and return the plan. Arguments are printed only before a question, because stderr is often logged."""
    plan = actions.plan(locations, action, selection)
    for sentence in plan.effects.sentences():
        echo(sentence, err=True)
    if asks:
        for call in Calls(locations).statuses([call.ref for call in plan.effects.first_affected]):
            arguments = json.dumps(call.arguments, ensure_ascii=False)
            if len(arguments) > _LONGEST_ARGUMENTS:
                arguments = f"{arguments[:_LONGEST_ARGUMENTS]}…"
            echo(f"  {call.ref} is {call.task} {arguments}", err=True)
    return plan


def apply(writable: Sequence[StoreLocation], action: Action, selection: Selection) -> Changes:
    """Apply an action. A bulk action has a progress bar, and after an error says how far it has come."""
    console = Console(stderr=True)
    bar = Progress(*Progress.get_default_columns(), MofNCompleteColumn(), console=console)
    line = bar.add_task("", total=selection.count)
    try:
        with bar if console.is_terminal and action.in_bulk and selection.count else nullcontext():
            return actions.apply(writable, action, selection, lambda done, _: bar.update(line, completed=done))
    except Exception, KeyboardInterrupt:
        done = int(bar.tasks[0].completed)
        if done:
            advice = f"To {action.verb} the others, run the command again."
            echo(f"Stopped after {done:,} of {selection.count:,}. {advice}", err=True)
        raise


def skipped_among(selection: Selection, changes: Changes) -> int:
    """Return the number of counted calls that an action has skipped, because they had changed meanwhile."""
    return selection.count - changes.changed - len(changes.refusals)


def outcome(**numbers: int) -> tuple[dict[str, int], str]:
    """Return the JSON fields and the end of the line for the calls that an action has left, such as `kept=2`."""
    fields = {word: number for word, number in numbers.items() if number}
    text = "".join(f", {number:,} {word}" for word, number in fields.items())
    if "skipped" in fields:
        text += " (changed since they were counted)"
    return fields, text
