"""The private names of Sentry's SDK."""

from __future__ import annotations


def allow_another_event(error: BaseException) -> None:
    """Remove the mark with which SDK 3 drops further events for an error. The SDK has no public way to do that.

    If the mark gets another name, Sentry only has the first event of the error.
    """
    vars(error).pop("_handled_by_sentry", None)
