"""Guesses what an operator has meant by a search that finds no call."""

import re
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from difflib import get_close_matches
from functools import cache
from itertools import islice
from typing import NamedTuple

from qstore.calls.filter import CallFilter
from qstore.calls.reading import CallReader
from qstore.calls.records import CallPage
from qstore.common.masking import is_secret
from qstore.dashboard.call_search import call_filter, search_for, task_and_values, with_argument, with_task
from qstore.errors import InvalidInput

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


class ArgumentSearches(NamedTuple):
    """Searches with the name of an argument, for a search that lacks that name."""

    found: Mapping[str, dict[str, str]]
    """The conditions of each search that can find a call, by its text."""
    is_cut: bool = False
    """Whether the time has run out before each task was tried."""


def suggestions_for(task: str, conditions: Mapping[str, str], names: Sequence[str]) -> Suggestions:
    """Return the suggestions for a search with these `conditions`. `names`: those of the known tasks."""
    if task in names or len(task) > LONGEST_COMPARED:
        return Suggestions(task, task in names, {}, is_error_name=False)
    similar = {name: with_task(conditions, name) for name in _similar(task, names)}
    return Suggestions(task, False, similar, is_error_name=_ERROR_NAME.fullmatch(task) is not None)


def argument_searches(
    reader: CallReader, conditions: Mapping[str, str], names: Sequence[str], now: datetime, seconds: float
) -> ArgumentSearches:
    """For a search such as `charge 17`, return the searches with the name of an argument that find a call.

    It tries the arguments of the newest call of each similar task. A number counts before other words. Without a task,
    it is tried for each argument that is a number.
    """
    task, values = task_and_values(conditions)
    numbers = [value.removeprefix("#") for value in values if value.removeprefix("#").isdigit()]
    if not values or len(task or "") > LONGEST_COMPARED:
        return ArgumentSearches({})
    if task is not None:
        tasks = [task] if task in names else _similar(task, names) or [task]
    else:
        tasks = list(names) if numbers and "=" not in conditions["search"] else []
    [value, *_] = numbers or values
    deadline = time.monotonic() + seconds

    def newest(chosen: CallFilter) -> CallPage:
        return reader.find(chosen, 1, seconds=max(deadline - time.monotonic(), 0))

    def may_find(search: Mapping[str, str]) -> bool:
        try:
            page = newest(call_filter(search, now, show_payloads=True))
        except InvalidInput:  # as for a masked value
            return False
        return bool(page.calls) or page.is_cut

    @cache
    def any_call_has(argument: str) -> bool:
        """Many tasks share the name of an argument, so one search can rule out all of them."""
        return len(tasks) == 1 or may_find({"search": search_for(argument, value)})

    searches: dict[str, dict[str, str]] = {}
    is_cut = False
    for name in tasks:
        if len(searches) >= MOST_SIMILAR:
            break
        examples = None if time.monotonic() >= deadline else newest(CallFilter(task=name))
        is_cut = examples is None or (examples.is_cut and not examples.calls)
        if examples is None or is_cut:
            break
        for call in examples.calls:
            for argument, example in (call.arguments or {}).items():
                search = with_argument(conditions, name, argument, value)
                can_fit = not is_secret(argument) and (task is not None or str(example).isdigit())
                if can_fit and search != conditions and any_call_has(argument) and may_find(search):
                    searches[f"{name} {search_for(argument, value)}"] = search
    return ArgumentSearches(dict(islice(searches.items(), MOST_SIMILAR)), is_cut)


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
