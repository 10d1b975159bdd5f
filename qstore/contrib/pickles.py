"""A cached pickle whose module or class a deployment has removed counts as a miss, so that it is replaced."""

from __future__ import annotations

import logging

OUTDATED = (AttributeError, ImportError)
"""What `pickle.loads` raises for such a value."""


def note_outdated(error: Exception) -> None:
    """Log why a cached value is computed again."""
    logging.getLogger("qstore.cache").info("a cached value cannot be unpickled, and counts as missing: %r", error)
