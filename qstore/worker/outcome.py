"""What a handler can raise, and what follows from an error."""

from __future__ import annotations

import random
import traceback

from qstore.backends.database.errors import ERRORS, translate
from qstore.errors import InvalidType, StoreBusy
from qstore.validation import Seconds, seconds

LONGEST_REASON = 2000
"""Characters of an error that a dead letter keeps."""


class Retry(Exception):
    """Raised by a handler: try the message again after `delay` seconds.

    Without a delay, the worker's `retry_delay` decides. The attempt counts, so after `max_attempts` the message becomes
    a dead letter.
    """

    def __init__(self, delay: Seconds | None = None) -> None:
        self.delay = None if delay is None else seconds("delay", delay)
        super().__init__("the handler asked for a retry")


class Reject(Exception):
    """Raised by a handler: do not try the message again. It becomes a dead letter with this reason."""

    def __init__(self, reason: str = "") -> None:
        if not isinstance(reason, str):
            raise InvalidType.of("reason", reason, "str")
        self.reason = _storable(reason)
        super().__init__(self.reason or "the handler rejected the message")


def exponential(attempt: int) -> float:
    """Exponential backoff: about 1 s after the first attempt, then twice as long each time, at most 10 minutes."""
    return min(600.0, 2.0 ** min(attempt - 1, 10) * random.uniform(0.9, 1.1))  # noqa: S311  spreads the retries


def is_conflict(error: BaseException) -> bool:
    """Whether a transaction failed only because of another one, so that it can be repeated at once."""
    return isinstance(error, StoreBusy) or (isinstance(error, ERRORS) and isinstance(translate(error, ""), StoreBusy))


def describe(error: BaseException) -> str:
    """Return the reason that a dead letter stores: that of a Reject, or the type and message of another error.

    A Retry often follows from an error that says more.
    """
    if isinstance(error, Reject):
        return error.reason
    if isinstance(error, Retry):
        error = error.__cause__ or error.__context__ or error
    text = _storable("".join(traceback.format_exception_only(error)).strip())
    return text if len(text) <= LONGEST_REASON else f"{text[: LONGEST_REASON - 1]}…"


def _storable(text: str) -> str:
    """Replace the characters that no store accepts: NUL and lone surrogates."""
    return text.replace("\0", "?").encode(errors="replace").decode()
