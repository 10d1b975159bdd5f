"""Shortens the reasons of dead letters."""

from __future__ import annotations

LONGEST_REASON = 2000
"""The characters of a shortened reason."""


def shortened_reason(reason: str) -> str:
    """Return the beginning of a long reason, or all of a short reason."""
    if len(reason) <= LONGEST_REASON:
        return reason
    return f"{reason[: LONGEST_REASON - 1]}…"
