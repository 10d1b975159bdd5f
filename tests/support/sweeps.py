"""Replaces the random choice of the writes that delete expired keys, so that counts are the same in each run."""

from itertools import cycle

from qstore.localkv import sweep


def fix_sweeps() -> None:
    """From now on, let exactly each 64th write of a small key in this process sweep."""
    draws = [number / sweep.INTERVAL for number in reversed(range(sweep.INTERVAL))]
    sweep.draw = cycle(draws).__next__
