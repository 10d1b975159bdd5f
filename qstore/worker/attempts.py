"""What the activity store keeps about an attempt: the kind of its message, and the texts of its error."""

from __future__ import annotations

import json
import re
import traceback
from typing import Any

from qstore.transport import Lease
from qstore.worker.outcomes import storable

LONGEST_KIND = 256
"""Characters."""

LONGEST_TRACEBACK, LONGEST_PART = 16 * 1024, 2 * 1024
"""Bytes of a traceback, and of each frame or message in it. So a long message does not displace the frames."""

CUT = "\n[…]\n"

_FIRST_FIELD = re.compile(rb'\{"kind": ?"([ !#-\[\]-~]{1,256})"[,}]').match

_OWN_MODULE = re.compile(r"qstore\.(?!demo\.)")  # the demo's shop is an application

_SQL_VALUES = re.compile(r"(\[parameters: |\bDETAIL: +(?:Failing row contains |Key \(.*?\)=)).*")
"""SQLAlchemy adds the parameters of a statement to its error, and PostgreSQL the values of a row."""


def kind_of(message: Any) -> str | None:
    """Return the field `kind` of a message's JSON. This runs for each message, so it seldom parses the JSON."""
    is_lease = isinstance(message, Lease)
    data = message._raw if is_lease else message._data
    if not isinstance(data, bytes) or not (is_lease or message._type == b"json"):
        return None
    if found := _FIRST_FIELD(data):
        return found[1].decode()
    if b'"kind"' not in data:
        return None
    try:
        fields = json.loads(data)
    except (ValueError, RecursionError):
        return None
    kind = fields.get("kind") if isinstance(fields, dict) else None
    return storable(kind[:LONGEST_KIND]) if kind and isinstance(kind, str) else None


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
