"""Guesses what an operator has meant by a search that finds no call."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import NamedTuple

from qstore.dashboard.call_search import with_task

MOST_SIMILAR = 8

LONGEST_COMPARED = 200
"""The characters of a text up to which similar names are searched."""

_ERROR_NAME = re.compile(r"(\w+\.)*([A-Z][a-z0-9]*){2,}+|(\w+\.)*(Error|Exception|Timeout|Reject|Retry)")
"""Matches the name of a class with several words, such as `KeyError` or `stripe.CardDeclined`."""


class Suggestions(NamedTuple):
    """Other searches to try if the name of a task has found no call."""

    task: str
    is_known: bool
    """Whether a task has this name."""
    similar: dict[str, dict[str, str]]
    """The conditions of the same search with another task, by the name of that task."""
    is_error_name: bool


def suggestions_for(task: str, conditions: Mapping[str, str], names: Sequence[str]) -> Suggestions:
    """Return the suggestions for a search with these `conditions`. `names`: those of the known tasks."""
    if task in names or len(task) > LONGEST_COMPARED:
        return Suggestions(task, task in names, {}, is_error_name=False)
    similar = {name: with_task(conditions, name) for name in _similar(task, names)}
    return Suggestions(task, False, similar, is_error_name=_ERROR_NAME.fullmatch(task) is not None)


def _similar(text: str, names: Sequence[str]) -> list[str]:
    """Return the names that contain a text, and then those that resemble it, also without their module."""
    wanted = text.casefold()
    containing = [name for name in names if wanted in name.casefold()]
    by_spelling: dict[str, list[str]] = {}
    for name in names:
        for spelling in {name, name.rpartition(".")[2]}:
            by_spelling.setdefault(spelling.casefold(), []).append(name)
    spellings = get_close_matches(wanted, by_spelling, MOST_SIMILAR, cutoff=0.75)
    resembling = [name for spelling in spellings for name in by_spelling[spelling]]
    return list(dict.fromkeys(containing + resembling))[:MOST_SIMILAR]
