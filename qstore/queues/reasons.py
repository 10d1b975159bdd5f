"""Shortens the reasons of dead letters, and has the advice that operators must see in them."""

from __future__ import annotations

LONGEST_REASON = 2000
"""The characters of a shortened reason."""

_CHOICES = "Pass atomic=False to commit at once, as Celery, RQ and arq do, or atomic=True to hold all commits back"

COMMITS_STORED = f"The task's commits are stored, and a retry would repeat them. {_CHOICES}"

COMMITS_LOST = f"The task's commits could not be stored, and a retry would repeat its other effects. {_CHOICES}"


def shortened_reason(reason: str, longest: int = LONGEST_REASON) -> str:
    """Return the beginning of a long reason, or all of a short reason."""
    if len(reason) <= longest:
        return reason
    return f"{reason[: longest - 1]}…"


def with_advice(reason: str, advice: str) -> str:
    """Return a reason that ends with some advice, and needs no further shortening."""
    ending = f". {advice}"
    return shortened_reason(reason.removesuffix("."), LONGEST_REASON - len(ending)) + ending
