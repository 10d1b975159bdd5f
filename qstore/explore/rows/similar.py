"""Errors that differ only in ids, numbers or addresses. They count as one."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from qstore.common.quoted_values import without_values
from qstore.queues.reasons import COMMITS_STORED, LONGEST_REASON, without_commit_advice

GAP = "…"
"""The character that a pattern has where its errors differ."""

_ONE_VALUE = r"""\w+://[^\s'"<>)]+|[\w.+-]+@[\w.-]*\w|[\w-]*\d[\w-]*"""
_VALUE = re.compile(rf"(?<![\w-])((?:{_ONE_VALUE})(?:[.,:/]+(?:{_ONE_VALUE}))*)")
_CLASS = re.compile(r"(?:[A-Za-z_][\w.]*(?=: |$))?")

_COMPARED = LONGEST_REASON - len(f"…. {COMMITS_STORED}")
"""The characters of an error that a reason keeps, whether or not it ends with the advice about commits."""

Counted = dict[str, Any]
"""A text with its `count`, the time of its `last` occurrence, and optionally that of its `first`."""


def shape_of(error: str | None) -> tuple[str, ...]:
    """Return an error without its values. Errors are similar if they have the same shape."""
    return tuple(_pieces(error or "")[::2])


def comparable(error: str) -> str:
    """Return the part of an error that is the same before and after a commit of its task.

    The advice about commits replaces a final full stop, and the end of a long error.
    """
    if len(error) >= LONGEST_REASON:
        return error[:_COMPARED]
    return without_commit_advice(error).removesuffix(".")


def similar_groups(rows: Iterable[Counted], field: str, *apart: str) -> list[list[Counted]]:
    """Group rows with similar errors in `field`, the largest group first. A group also shares the fields `apart`."""
    groups = defaultdict(list)
    for row in rows:
        groups[shape_of(row[field]), *(row[name] for name in apart)].append(row)
    return sorted(groups.values(), key=lambda group: -sum(row["count"] for row in group))


def joined(group: Sequence[Counted], field: str) -> Counted:
    """Merge a group into one row. `field` keeps the most frequent error, and `pattern` is the text that all share."""
    row = max(group, key=lambda member: member["count"]) | {"count": sum(member["count"] for member in group)}
    for name, extreme in (("first", min), ("last", max)):
        if name in row:
            row[name] = extreme((member[name] for member in group if member[name] is not None), default=None)
    return row | {"pattern": _pattern([member[field] or "" for member in group])}


def _pattern(errors: Sequence[str]) -> str:
    if len(set(errors)) == 1:
        return errors[0]
    locations = zip(*map(_pieces, errors), strict=True)
    return "".join(texts[0] if len(set(texts)) == 1 else GAP for texts in locations)


def _pieces(error: str) -> list[str]:
    """Split an error into alternating fixed texts and values. A digit in the name of the exception is no value."""
    error = comparable(without_values(error))
    name = found[0] if (found := _CLASS.match(error)) else ""
    first, *others = _VALUE.split(error[len(name) :])
    return [name + first, *others]
