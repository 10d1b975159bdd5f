"""`Limit`: how many calls may run at a time, and how many may start in a period."""

from __future__ import annotations

from dataclasses import dataclass

from qstore.errors import InvalidInput
from qstore.validation import Seconds, check_int, check_text, seconds

MOST = 1_000_000


@dataclass(frozen=True, slots=True)
class Limit:
    """The option `limit` of a task. It holds across all workers and queues of a `Tasks`.

    At most `at_once` calls run at a time, and at most `rate` start in any `period` seconds. `by`: a parameter of the
    task, each of whose values has the limit for itself. `name`: by default that of the task. Tasks whose limits have
    the same name share it.
    """

    at_once: int | None = None
    rate: int | None = None
    period: Seconds = 1
    by: str | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        if self.at_once is None and self.rate is None:
            raise InvalidInput("limit", "expected at_once, rate or both, found neither")
        for field in ("at_once", "rate"):
            if (number := getattr(self, field)) is not None:
                check_int(field, number, at_least=1, at_most=MOST)
        for field in ("by", "name"):
            if (text := getattr(self, field)) is not None:
                check_text(field, text, at_most=200)
        object.__setattr__(self, "period", seconds("period", self.period, above_zero=True))
