"""Measures contenders in turns, in many rounds, so that other load on the machine affects all of them equally.

Rounds are short, so that other load affects only some of them. But if the work causes checkpoints, each round must be
long enough to contain one. Otherwise the median would not include their cost. Such a round consists of short turns.
"""

import gc
import math
import time
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from typing import NamedTuple

from qstore.backends.sqlite.file import CHECKPOINT, PAGE_SIZE, Durability

__all__ = [
    "LEAST_ROUNDS",
    "Contender",
    "Contenders",
    "Figures",
    "Scale",
    "Work",
    "interleaved",
    "nothing",
    "quartiles",
    "ratios",
    "seconds",
    "short",
    "turns_per_checkpoint",
]

Work = Callable[[int], object]
"""A function that does its work as often as the argument says."""

Figures = Mapping[str, list[float]]
"""The microseconds per piece of work in each round."""


def nothing(times: int) -> None:
    """Do nothing."""


class Contender(NamedTuple):
    """Something to measure.

    `run` is timed, and `before` is not. `times` is set if it runs less often than the others.
    """

    run: Work
    before: Work = nothing
    times: int | None = None


Contenders = Mapping[str, Work | Contender]


class Scale(NamedTuple):
    """The duration of the measurement and the size of the stores."""

    quick: bool

    def of(self, full: int, quick: int | None = None) -> int:
        """Return a number of messages, calls or seconds. In a quick run it is `quick`, or a fifth."""
        if not self.quick:
            return full
        return max(1, full // 5) if quick is None else quick

    @property
    def rounds(self) -> int:
        """The maximum number of rounds."""
        return 60 if self.quick else 300

    @property
    def durabilities(self) -> tuple[Durability, ...]:
        """The durabilities to measure. A quick run measures only one."""
        return ("normal",) if self.quick else ("normal", "full")

    @property
    def patience(self) -> float:
        """The number of seconds after which no further round starts, so that the run also ends on a slow disk."""
        return 0.4 if self.quick else 3.5


LEAST_ROUNDS = 3


def interleaved(
    contenders: Contenders, scale: Scale, *, times: int, turns: int = 1, least: int = LEAST_ROUNDS
) -> Figures:
    """Run all contenders in turns. The first round is not counted.

    `turns`: how often each contender runs in a round. Rounds with several turns are long, so they get twice the time.
    `least`: the number of rounds that are counted, however long they take.
    """
    entered = {name: each if isinstance(each, Contender) else Contender(each) for name, each in contenders.items()}
    taken: dict[str, list[float]] = {name: [] for name in entered}
    began = time.monotonic()
    gc.collect()
    gc.freeze()  # the collection before each measurement then takes 1 ms and not 50, so there are more rounds
    try:
        for number in range(scale.rounds + 1):
            if number > least and time.monotonic() - began > scale.patience * min(turns, 2):
                break
            took = dict.fromkeys(entered, 0.0)
            for name, each in [*entered.items()] * turns:
                often = each.times or times
                each.before(often)
                took[name] += seconds(each.run, often) / often / turns * 1e6
            if number:
                for name, microseconds in took.items():
                    taken[name].append(microseconds)
    finally:
        gc.unfreeze()
    return taken


def turns_per_checkpoint(durability: Durability, *, pages: int) -> int:
    """Return the number of turns after which qstore has run a checkpoint, if each turn writes this number of pages."""
    return math.ceil(CHECKPOINT[durability] / PAGE_SIZE / pages)


def short(number: int) -> str:
    """Format a large number: 1M, 20k."""
    for unit, size in (("M", 1_000_000), ("k", 1000)):
        if number >= size and not number % size:
            return f"{number // size}{unit}"
    return f"{number:,}"


def seconds(work: Work, times: int) -> float:
    """Return the duration of the work. The garbage collector runs before it, and not during it."""
    gc.collect()
    gc.disable()
    try:
        began = time.perf_counter()
        work(times)
        return time.perf_counter() - began
    finally:
        gc.enable()


def ratios(figures: Figures, over: str, under: str) -> list[float]:
    """Return the ratio of two contenders' times in each round."""
    return [mine / theirs for mine, theirs in zip(figures[over], figures[under], strict=True)]


def quartiles(values: Iterable[float]) -> tuple[float, float, float]:
    """Return the lower quartile, the median and the upper quartile."""
    ordered = sorted(values)
    half = len(ordered) // 2
    if not half:
        return ordered[0], ordered[0], ordered[0]
    return median(ordered[:half]), median(ordered), median(ordered[-half:])
