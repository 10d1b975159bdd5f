"""The path of an operator's action: `plan` says what it would do to a `Selection`, and `apply` does that."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace

from qstore.backends.database.errors import in_one_line
from qstore.calls.operations import Calls, Changes, OnProgress
from qstore.calls.selection import Action, Selection
from qstore.common.passwords import hide_passwords
from qstore.discovery import StoreLocation
from qstore.explore.effects import Effects, effects_of
from qstore.explore.effects.lookups import chosen_queues
from qstore.explore.rows.reading import Reader

_log = logging.getLogger("qstore.explore")


@dataclass(frozen=True, slots=True)
class Plan:
    """The preview of an action: the calls that the action would change, and its effects on other calls."""

    action: Action
    selection: Selection
    """The counted calls: those that were chosen, except those that the action would leave as they are."""
    effects: Effects


def plan(
    locations: Sequence[StoreLocation], action: Action, selection: Selection, most_waiters: int | None = None
) -> Plan:
    """Count the calls that an action would change now, and find out what that sets in motion. This only reads."""
    counted_at = Reader(locations[0]).now()
    try:
        effects = effects_of(locations, action, selection, most_waiters)
    except Exception as error:  # noqa: BLE001  such as a missing privilege, which the action itself may not need
        _log.debug("the effects of %s are unknown", action.verb, exc_info=True)
        effects = Effects(action, failure=hide_passwords(in_one_line(error)))
    return Plan(action, replace(selection.without(effects.unchanged), counted_at=counted_at), effects)


def apply(
    writable: Sequence[StoreLocation], action: Action, selection: Selection, progress: OnProgress | None = None
) -> Changes:
    """Apply an action to the selection of its plan. This skips each call that has changed since it was counted."""
    plain = set[str]()
    if action.verb != "cancel" and not action.is_of_steps:
        plain = selection.numbers().keys() - {queue.name for queue in chosen_queues(writable, selection)}
    return Calls(writable).apply(action, selection, progress, plain)
