"""Choose dead letters by their error: the filters in an address, and the groups that a page offers."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from hashlib import sha256
from typing import Any

from werkzeug.exceptions import Forbidden

from qstore.common.quoted_values import before_values
from qstore.common.validation import parse_duration
from qstore.explore.browse import Browse, Matches
from qstore.explore.rows.quoted_values import BeforeValues
from qstore.explore.rows.similar import GAP, joined, similar_groups

FILTERS = ("reason", "exact_reason", "digest", "kind", "older_than")
"""The fields that choose dead letters. `digest` stands for an `exact_reason` that an address cannot contain."""

LONGEST = 200
"""The most characters of an error in an address. Each can take 12 bytes there, and gunicorn accepts 4,094 in all."""

MOST_GROUPS = 50
"""The number of errors that a page lists for a queue."""

MOST_SEARCHES = 3
"""The number of groups that are counted again if a queue has too many reasons to read them all.

Each count takes up to three statements, so only then does the page exceed its budget of 12.
"""


def dead_filters(browse: Browse, queue: str, args: Mapping[str, str], *, show_payloads: bool) -> dict[str, Any]:
    """Return the filters of a query as keyword arguments of `View.dead_letters`. `older_than` has a unit, as in 7d."""
    filters: dict[str, Any] = {name: args[name] for name in FILTERS if name in args}
    if "reason" in filters:
        filters["reason"] = search_text(filters["reason"], show_payloads=show_payloads)
    exact_reason = filters.get("exact_reason", "")
    if not show_payloads and before_values(exact_reason) != exact_reason:
        raise Forbidden("This dashboard hides the values that an error quotes, so you cannot search in them.")
    if "older_than" in filters:
        filters["older_than"] = parse_duration("older_than", filters["older_than"])
    if (wanted := filters.pop("digest", None)) is not None:
        reasons = (row["reason"] or "" for row in browse.dead_matches(queue, **filters).all_reasons)
        # If the error is gone, the filter must match nothing.
        filters["exact_reason"] = next((reason for reason in reasons if digest(reason) == wanted), f"digest {wanted}")
    return filters


def search_text(part: str, *, show_payloads: bool) -> str:
    """Return the filter for "Error contains". A search in hidden values would reveal them piece by piece."""
    return part if show_payloads else BeforeValues(part)


def exactly(reason: str, *, is_hidden: bool) -> dict[str, str]:
    """Return the URL filter for exactly this reason. A digest replaces a reason that is long, or partly `is_hidden`."""
    return {"digest": digest(reason)} if is_hidden or len(reason) > LONGEST else {"exact_reason": reason}


def with_similar(
    browse: Browse, queue: str, filters: Mapping[str, Any], found: Matches, *, show_payloads: bool
) -> list[dict[str, Any]]:
    """Merge similar reasons into groups.

    A merged group has a `part` that all its errors contain. It `is_mixed` if a search for this part also finds other
    errors.
    """
    shown: Callable[[str], str] = str if show_payloads else before_values
    reasons = [shown(counted["reason"] or "") for counted in found.all_reasons]
    searches = MOST_SEARCHES if found.count > sum(counted["count"] for counted in found.all_reasons) else 0
    rows = []
    for group in similar_groups(found.all_reasons, "reason")[:MOST_GROUPS]:
        row = merged(group)
        if len(group) > 1:
            parts = list(shared_parts(shown(row["pattern"])))
            if not parts:  # no link could lead to them
                rows += group
                continue
            exclusive = _exclusive_part(parts, reasons, len(group))
            row |= {"part": exclusive or parts[0], "is_mixed": exclusive is None}
            if exclusive and searches:
                searches -= 1
                reason = search_text(exclusive, show_payloads=show_payloads)
                row["count"] = browse.dead_matches(queue, **filters, reason=reason).count
        rows.append(row)
    return sorted(rows, key=lambda listed: -listed["count"])[:MOST_GROUPS]


def _exclusive_part(parts: Sequence[str], all_reasons: Sequence[str], group_size: int) -> str | None:
    """Return the first of a group's shared parts that no reason outside the group contains, or None."""
    for part in parts:
        containing = [reason for reason in all_reasons if part in reason]
        if len(containing) == group_size:
            return part
    return None


def merged(group: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Merge the rows of similar reasons. The key `reasons` lists them."""
    return joined(group, "reason") | {"reasons": [row["reason"] or "" for row in group]}


def shared_parts(pattern: str) -> Iterator[str]:
    """Yield the texts that a search for the errors of a pattern can use, the longest first."""
    parts = sorted(re.split(f"[{GAP}\n]", pattern), key=len, reverse=True)
    return (part[:LONGEST] for part in parts if re.search(r"\w", part))


def part_in(reason: str, search: str) -> str:
    """Convert a search text for attempts to a text that finds their dead letter, whose `reason` is given.

    The two can differ, because an attempt stores its error on one line.
    """
    if search in reason:
        return search
    if (line := _first_line(reason)) and line in search:
        return line
    match = SequenceMatcher(None, search, reason, autojunk=False).find_longest_match()
    return search[match.a : match.a + match.size].strip() or search


def _first_line(reason: str) -> str:
    return reason.partition("\n")[0].rstrip()[:LONGEST]


def digest(text: str) -> str:
    """Return a hash that stands for a text in an address."""
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]
