"""Tells the operator what a command sets in motion."""

from __future__ import annotations

from collections.abc import Callable

from qstore.cli.output import echo
from qstore.common.wording import counted
from qstore.explore.effects import Action, Effects, Selection, describe_failure, effects_of

RULE = 'The command first says on stderr what that sets in motion: see "Give up a call" in the guide "Retries".'
"""A sentence for the help of the commands."""


def warn_of_effects(action: Action, choose: Callable[[], Selection]) -> None:
    """Print the effects of an action on the calls that `choose` returns. An error does not stop the command."""
    try:
        effects = effects_of(action, choose())
    except Exception as error:  # noqa: BLE001  # such as a missing privilege, which the action itself may not need
        echo(describe_failure(error), err=True)
    else:
        print_effects(effects)


def print_effects(effects: Effects) -> None:
    """Print the effects, and the flag that prevents them. Without any effect, print nothing."""
    for sentence in effects.sentences():
        echo(sentence, err=True)
    if effects.waiting and not effects.cancels_waiting:
        echo(f"To cancel {counted(len(effects.waiting), 'waiting call')} too, add --with-waiting.", err=True)
    elif effects.action != "cancel" and effects.releases_calls:
        echo("To end these calls together with their waiting calls, use qstore cancel --with-waiting.", err=True)
