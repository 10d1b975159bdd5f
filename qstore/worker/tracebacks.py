"""The texts of an error, as the activity store keeps them."""

from __future__ import annotations

import re
import traceback

from qstore.worker.outcomes import storable

LONGEST_TRACEBACK, LONGEST_PART = 16 * 1024, 2 * 1024
"""Bytes of a traceback, and of each frame or message in it. So a long message does not displace the frames."""

CUT = "\n[…]\n"

_OWN_MODULE = re.compile(r"qstore\.(?!demo\.)")  # the demo's shop is an application

_SQL_VALUES = re.compile(r"(\[parameters: |\bDETAIL: +(?:Failing row contains |Key \(.*?\)=)).*")
"""SQLAlchemy adds the parameters of a statement to its error, and PostgreSQL the values of a row."""


def error_line(reason: str) -> str:
    """Return the reason of a failure in one line."""
    return " ".join(_without_values(reason).splitlines())


def traceback_of(error: BaseException | None) -> str | None:
    """Return the traceback with its causes, from the application's first frame on. None if nothing was raised."""
    if error is None or (frames := error.__traceback__) is None:
        return None
    while frames.tb_next and _OWN_MODULE.match(str(frames.tb_frame.f_globals.get("__name__"))):
        frames = frames.tb_next
    parts = traceback.format_exception(type(error), error, frames)
    text = "".join(_shortened(storable(_without_values(part)), LONGEST_PART) for part in parts)
    return _shortened(text, LONGEST_TRACEBACK)


def _without_values(text: str) -> str:
    return _SQL_VALUES.sub(lambda found: f"{found[1]}hidden{']' if found[1].startswith('[') else ''}", text)


def _shortened(text: str, most: int) -> str:
    """Keep the start and the end, which have the first cause and the last error."""
    if len(data := text.encode()) <= most:
        return text
    half = (most - len(CUT.encode())) // 2
    return data[:half].decode(errors="ignore") + CUT + data[-half:].decode(errors="ignore")
