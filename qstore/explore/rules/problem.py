"""The record that a rule or a check gives."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field

from qstore.escaping import escape
from qstore.explore.rules.facts import Facts


@dataclass(frozen=True, slots=True)
class Problem:
    """What is wrong, in parts. `doctor` and the dashboard each join them in their own way."""

    kind: str
    what: str
    advice: str = ""
    _: KW_ONLY
    quote: str = ""
    """An error of the application, which follows `what`."""
    command: str = ""
    is_hint: bool = False
    subject: str = ""
    """The store or database. A rule leaves it empty."""
    queue: str = ""
    """The name of the queue in the view. A rule leaves it empty."""
    message_id: int | None = None
    holds: Callable[[Facts], bool] = field(default=lambda _: True, compare=False, repr=False)
    """Whether newer facts of the queue still agree with it."""

    @property
    def sentence(self) -> str:
        """All parts as one text."""
        what = f"{self.what} {escape(self.quote)}" if self.quote else self.what
        return f"{what}; {self.advice}" if self.advice else what
