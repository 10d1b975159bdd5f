"""A problem or hint that `doctor` reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from qstore.escaping import escape


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem: the store or database that has it, its kind in a few words, and a sentence that says what to do.

    `command`: the arguments of the `qstore` command that helps, or an empty text. Replace PLACE.
    `severity`: a "problem", or a "hint" if the stores also work without a change.
    """

    subject: str
    kind: str
    sentence: str
    command: str = ""
    severity: Literal["problem", "hint"] = "problem"

    def __str__(self) -> str:
        return escape(f"{'hint: ' if self.severity == 'hint' else ''}{self.subject}: {self.sentence}")
