"""A cached pickle whose module or class a deployment has removed counts as a miss, so that it is replaced."""

import logging

OUTDATED = (AttributeError, ImportError)
"""The exceptions that `pickle.loads` raises if the class or module of a value no longer exists."""


def note_outdated(error: Exception) -> None:
    """Log why a cached value is computed again."""
    logging.getLogger("qstore.cache").info("a cached value cannot be unpickled, and counts as missing: %r", error)
