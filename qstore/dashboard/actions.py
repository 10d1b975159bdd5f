"""The changes that the dashboard can make."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from qstore.explore.durations import parse_duration

FILTERS = ("reason", "exact_reason", "kind", "older_than")
"""The fields that choose dead letters."""


def dead_filters(args: Mapping[str, str]) -> dict[str, Any]:
    """Return the filters of a query as keyword arguments of `View.dead_letters`. `older_than` has a unit, as in 7d."""
    filters: dict[str, Any] = {name: args[name] for name in FILTERS if name in args}
    if "older_than" in filters:
        filters["older_than"] = parse_duration("older_than", filters["older_than"])
    return filters
