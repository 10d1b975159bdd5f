"""Choose dead letters by their error: the filters in an address, and the groups that a page offers."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from hashlib import sha256
from typing import Any

from qstore.explore.browse import Browse, Matches
from qstore.explore.durations import parse_duration

FILTERS = ("reason", "exact_reason", "digest", "kind", "older_than")
"""The fields that choose dead letters. `digest` stands for an `exact_reason` that an address cannot contain."""

LONGEST = 200
"""The most characters of an error in an address. Each can take 12 bytes there, and gunicorn accepts 4,094 in all."""

FEWEST_SIMILAR = 3
"""The number of similar errors that become one group."""

MOST_SIMILAR = 3
"""The number of such groups in a queue. Each can cost a search."""

_VALUE = re.compile(r"""\B'[^']*'|\B"[^"]*"|\w*\d[\w-]*""")


def dead_filters(browse: Browse, queue: str, args: Mapping[str, str]) -> dict[str, Any]:
    """Return the filters of a query as keyword arguments of `View.dead_letters`. `older_than` has a unit, as in 7d."""
    filters: dict[str, Any] = {name: args[name] for name in FILTERS if name in args}
    if "older_than" in filters:
        filters["older_than"] = parse_duration("older_than", filters["older_than"])
    if (wanted := filters.pop("digest", None)) is not None:
        reasons = (each["reason"] or "" for each in browse.dead_matches(queue, **filters).reasons)
        # If the error is gone, the filter must match nothing.
        filters["exact_reason"] = next((each for each in reasons if _digest(each) == wanted), f"digest {wanted}")
    return filters


def exactly(reason: str, *, is_hidden: bool) -> dict[str, str]:
    """Return the filter for one error. `is_hidden`: the page hides a part of it, so a link must not contain it."""
    return {"digest": _digest(reason)} if is_hidden or len(reason) > LONGEST else {"exact_reason": reason}


def with_similar(
    browse: Browse, queue: str, filters: Mapping[str, Any], found: Matches, shown: Sequence[str]
) -> list[dict[str, Any]]:
    """Join the groups whose errors differ in values, such as an id. `shown`: what the page may show of each error.

    A joined group has the `part` that its errors contain. Its count is that of a search for this part.
    """
    joined: list[dict[str, Any]] = []
    for part in list(_shared_parts(shown))[:MOST_SIMILAR]:
        rows = [each for each in found.reasons if part in (each["reason"] or "")]
        count = sum(each["count"] for each in rows)
        if found.other_reasons:
            searched = browse.dead_matches(queue, **filters, reason=part)
            rows, count = searched.reasons, searched.count
        if rows:
            first, last = min(each["first"] for each in rows), max(each["last"] for each in rows)
            joined.append(rows[0] | {"part": part, "count": count, "first": first, "last": last})
    single = [each for each in found.reasons if not any(other["part"] in (each["reason"] or "") for other in joined)]
    return sorted(joined + single, key=lambda each: -each["count"])


def part_in(reason: str, search: str) -> str:
    """Translate a search for attempts into one for their dead letter. An attempt has the error on one line."""
    if search in reason:
        return search
    if (line := _first_line(reason)) and line in search:
        return line
    match = SequenceMatcher(None, search, reason, autojunk=False).find_longest_match()
    return search[match.a : match.a + match.size].strip() or search


def _shared_parts(reasons: Sequence[str]) -> Iterator[str]:
    """For each set of similar errors, yield a text that they contain and the others do not."""
    similar = defaultdict(list)
    for reason in reasons:
        similar[tuple(_VALUE.split(_first_line(reason)))].append(reason)
    for between_values, alike in similar.items():
        if len(alike) < FEWEST_SIMILAR:
            continue
        lines = [_first_line(each) for each in alike]
        start = os.path.commonprefix(lines)  # noqa: RUF071  not a path
        if len(set(lines)) > 1:
            start = re.sub(r"[\w'\"-]+$", "", start)  # ids can begin alike
        for part in (start, *sorted(between_values, key=len, reverse=True)):
            if re.search(r"\w", part) and sum(part in each for each in reasons) == len(alike):
                yield part
                break


def _first_line(reason: str) -> str:
    return reason.partition("\n")[0].rstrip()[:LONGEST]


def _digest(reason: str) -> str:
    return sha256(reason.encode(errors="backslashreplace")).hexdigest()[:32]
