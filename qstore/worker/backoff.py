"""Exponential backoff between the attempts of a message."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

from qstore.errors import InvalidInput, InvalidType
from qstore.validation import Seconds, seconds


def backoff(first: Seconds, factor: float = 2, most: Seconds = 600) -> Callable[[int], float]:
    """Return a function for `retry_delay`: `first` seconds at first, then `factor` times as long each time.

    Each delay varies by up to 10%, so that messages that have failed together do not return together. None is longer
    than `most`.
    """
    shortest, longest = seconds("first", first, above_zero=True), seconds("most", most, above_zero=True)
    if isinstance(factor, bool) or not isinstance(factor, (int, float)):
        raise InvalidType.of("factor", factor, "a number")
    if not 1 <= factor < math.inf:
        raise InvalidInput("factor", f"expected a finite number of 1 or more, found {factor!r}")
    if shortest > longest:
        raise InvalidInput("first", f"expected at most {longest:g} seconds, found {shortest:g}. Pass a higher `most`")

    def delay(attempt: int) -> float:
        try:
            return min(longest, shortest * math.pow(factor, attempt - 1) * random.uniform(0.9, 1.1))  # noqa: S311  no secret
        except OverflowError:
            return longest

    return delay


exponential = backoff(1)
"""The default of `retry_delay`."""
