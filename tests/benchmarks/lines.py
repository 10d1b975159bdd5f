"""The results: what was measured, the limit, and whether it was met."""

import math
from statistics import median
from typing import Any, NamedTuple

from tests.benchmarks.measuring import Figures, quartiles, ratios

__all__ = [
    "HEADING",
    "Limit",
    "Line",
    "as_json",
    "at_least",
    "at_most",
    "faster",
    "missing",
    "number",
    "plain",
    "shown",
    "slower",
]


class Limit(NamedTuple):
    """A goal for a value or, with `must`, a limit whose miss is a regression and fails the run.

    `aim` is the value that we would like to reach. Set `must` only if the speed of the machine does not matter.
    """

    bound: float
    aim: float | None
    lower: bool
    must: bool

    def met(self, value: float, bound: float | None = None) -> bool:
        """Return whether a value is within the limit. A missing value (NaN) is not."""
        bound = self.bound if bound is None else bound
        return value >= bound if self.lower else value <= bound


def at_most(bound: float, *, aim: float | None = None, must: bool = False) -> Limit:
    """The value must not be greater."""
    return Limit(bound, aim, lower=False, must=must)


def at_least(bound: float, *, aim: float | None = None, must: bool = False) -> Limit:
    """The value must not be less."""
    return Limit(bound, aim, lower=True, must=must)


class Line(NamedTuple):
    """One comparison. `value`, in `measure`, is compared with the limit. `low` and `high` are its quartiles."""

    what: str
    ours: str
    value: float
    measure: str
    baseline: str
    theirs: str
    limit: Limit | None = None
    low: float = math.nan
    high: float = math.nan
    note: str = ""

    @property
    def holds(self) -> bool:
        """Whether the value is within its limit, or has none."""
        return self.limit is None or self.limit.met(self.value)

    @property
    def fails(self) -> bool:
        """Whether the run fails because of this result."""
        return not self.holds and self.limit is not None and self.limit.must

    @property
    def doubtful(self) -> bool:
        """Whether the quartiles are on different sides of the limit."""
        return self.limit is not None and self.low < self.limit.bound < self.high

    @property
    def verdict(self) -> str:
        """The result in words."""
        if self.limit is None:
            return ""
        if math.isnan(self.value):
            return "NOT MEASURED"
        if self.limit.must:
            said = "holds" if self.holds else "REGRESSION"
        else:
            said = "meets the goal" if self.holds else "misses the goal"
        if self.holds and self.limit.aim is not None and self.limit.met(self.value, self.limit.aim):
            said = "reaches the aim"
        return said + ", doubtful" * self.doubtful


def slower(what: str, figures: Figures, ours: str, baseline: str, limit: Limit | None = None, note: str = "") -> Line:
    """Compute how many times as long as the baseline our time is."""
    return _compared(what, figures, ours, baseline, ratios(figures, ours, baseline), "x the time of", limit, note)


def faster(what: str, figures: Figures, ours: str, baseline: str, limit: Limit | None = None, note: str = "") -> Line:
    """Compute how many times as fast as the baseline we are."""
    return _compared(what, figures, ours, baseline, ratios(figures, baseline, ours), "x as fast as", limit, note)


def plain(what: str, value: float, unit: str, limit: Limit | None = None, note: str = "") -> Line:
    """Return a value without a baseline."""
    return Line(what, "", value, unit, "", "", limit, note=note)


def missing(what: str, baseline: str, note: str, limit: Limit | None = None) -> Line:
    """Return a comparison that was not possible. It fails the run only if its limit is required."""
    return Line(what, "", math.nan, "", baseline, "", limit, note=note)


def _compared(
    what: str,
    figures: Figures,
    ours: str,
    baseline: str,
    each_round: list[float],
    measure: str,
    limit: Limit | None,
    note: str,
) -> Line:
    low, value, high = quartiles(each_round)
    mine, theirs = (_duration(median(figures[name])) for name in (ours, baseline))
    return Line(what, mine, value, measure, baseline, theirs, limit, low, high, note)


def _duration(microseconds: float) -> str:
    if microseconds < 10_000:
        return f"{microseconds:,.1f} µs"
    if microseconds < 1_000_000:
        return f"{microseconds / 1000:,.1f} ms"
    return f"{microseconds / 1_000_000:,.1f} s"


def number(value: float) -> str:
    """Format a value with as many digits as it needs."""
    if math.isnan(value):
        return "-"
    return f"{value:,.0f}" if isinstance(value, int) or abs(value) >= 100 else f"{value:,.2f}"


HEADING = f"{'what':<56} {'ours':>10} {'value':>8} {'against':<52} {'goal':<10} {'aim':<7} verdict"


def shown(line: Line) -> str:
    """Format a result as a row of the table. Limits with a * are required."""
    against = f"{line.measure} {line.baseline}" + f" ({line.theirs})" * bool(line.theirs)
    limit = aim = ""
    if line.limit is not None:
        sign = "≥" if line.limit.lower else "≤"
        limit = f"{sign} {line.limit.bound:,g}" + " *" * line.limit.must
        aim = "" if line.limit.aim is None else f"{sign} {line.limit.aim:,g}"
    row = f"{line.what:<56} {line.ours:>10} {number(line.value):>8} {against:<52} {limit:<10} {aim:<7} {line.verdict}"
    return row.rstrip() + f"\n    {line.note}" * bool(line.note)


def as_json(line: Line) -> dict[str, Any]:
    """Convert a result to JSON values. A missing value is null."""
    plain = line._asdict() | {"limit": line.limit and line.limit._asdict(), "verdict": line.verdict}
    return {key: None if isinstance(value, float) and math.isnan(value) else value for key, value in plain.items()}
