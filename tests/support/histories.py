"""Environment variables that set the number of random histories, or select one to replay."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from tests.support.seeds import seeds_of

HISTORIES = "QSTORE_TEST_HISTORIES"
HISTORY = "QSTORE_TEST_HISTORY"


def chosen(default: int) -> range:
    """Return the random seeds to run: the one in QSTORE_TEST_HISTORY, or as many as QSTORE_TEST_HISTORIES says."""
    if one := os.environ.get(HISTORY):
        return range(int(one), int(one) + 1)
    return seeds_of(range(int(os.environ.get(HISTORIES, default))))


@contextmanager
def replayable(seed: int, steps: list[str]) -> Iterator[Random]:
    """Return a random number generator. If the block fails, the error says how to replay the history."""
    try:
        yield Random(seed)
    except BaseException as error:
        error.add_note(f"replay with {HISTORY}={seed}; its last steps were:\n  " + "\n  ".join(steps[-25:]))
        raise


def first_failure(run: Callable[[int], None], *, within: int) -> int | None:
    """Return the first seed whose history fails, or None."""
    for seed in range(within):
        try:
            run(seed)
        except AssertionError:
            return seed
    return None
