"""Finds the line of the application that has called qstore."""

import inspect
import sys
from types import FrameType

_LIBRARIES = ("qstore.", "sqlalchemy.", "contextlib")


def calling_line() -> str:
    """Return `FILE:LINE` of the innermost frame outside of qstore and SQLAlchemy."""
    frame = _outside_libraries(inspect.currentframe())
    if frame is None and "greenlet" in sys.modules:  # in async code, the caller is in the parent greenlet
        parent = sys.modules["greenlet"].getcurrent().parent
        frame = None if parent is None else _outside_libraries(parent.gr_frame)
    return "an unknown line" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _outside_libraries(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        frame = frame.f_back
    return frame
