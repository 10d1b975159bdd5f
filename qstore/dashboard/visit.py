"""What a page gets from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from qstore.explore import View
from qstore.explore.rules.problem import Problem
from qstore.naming import Naming


@dataclass(frozen=True)
class Checkup:
    """The last result of `doctor`, and its age in seconds."""

    findings: list[Problem]
    age: float


@dataclass(frozen=True)
class Visit:
    """One request for a page."""

    view: View
    args: Mapping[str, str]
    """The query, without empty values. Only `exact_reason` and `key` can be empty."""
    can_write: bool
    show_payloads: bool
    checkup: Checkup | None
    """None while the first run of `doctor` lasts."""
    place: str
    """The file, directory or URL, for titles and for PLACE in commands. It never has a password."""
    naming: Naming | None = None
    """The mount that the dashboard shows. None: all stores of the place."""
