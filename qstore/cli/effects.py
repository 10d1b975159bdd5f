"""Tells the operator what a command sets in motion."""

from __future__ import annotations

from collections.abc import Callable

from qstore.cli.output import echo
from qstore.common.wording import counted
from qstore.explore.effects import Action, Effects, Selection, describe_failure, effects_of

RULE = 'The command first says on stderr what that sets in motion: see "Give up a call" in the guide "Retries".'
"""A sentence for the help of the commands."""

_AFTERWARDS = "After this command, you can only cancel them by their own refs, until a worker starts them."


def warn_of_effects(action: Action, choose: Callable[[], Selection]) -> Effects | None:
    """Print and return the effects of an action on the calls that `choose` returns. An error is only printed."""
    try:
        effects = effects_of(action, choose())
    except Exception as error:  # noqa: BLE001  # such as a missing privilege, which the action itself may not need
        echo(describe_failure(error), err=True)
        return None
    print_effects(effects)
    return effects


def print_effects(effects: Effects) -> None:
    """Print the effects, and the flag that prevents them. Without any effect, print nothing."""
    for sentence in effects.sentences():
        echo(sentence, err=True)
    if effects.waiting and not effects.cancels_waiting:
        echo(
            f"--with-waiting would cancel {counted(len(effects.waiting), 'waiting call')} too. {_AFTERWARDS}", err=True
        )
    elif effects.action != "cancel" and effects.releases_calls:
        echo(f"`qstore cancel --with-waiting` would end the waiting calls too. {_AFTERWARDS}", err=True)
