"""What a call stores: the fields of its message, and its keys in the localkv."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

KEPT_FOR = 86400
"""Seconds for which a cancelled or expired call is known."""

LAST_SECOND = 253_402_214_400
"""The epoch seconds of the last day that a datetime can have."""


def fields_of(payload: object) -> dict[str, Any] | None:
    """Return the JSON object of a message. None if it has no `kind`, and so is no call."""
    return payload if isinstance(payload, dict) and isinstance(payload.get("kind"), str) and payload["kind"] else None


def parse_fields(stored: bytes | str) -> dict[str, Any] | None:
    """As `fields_of`, for the stored text."""
    try:
        return fields_of(json.loads(stored))
    except (ValueError, RecursionError):
        return None


def kept_arguments(fields: Mapping[str, Any]) -> str | None:
    """Return the JSON of the arguments, if the call keeps them when it has finished."""
    return None if fields.get("keep_arguments") is False else json.dumps(fields.get("data", {}))


def time_in(fields: Mapping[str, Any], name: str) -> float | None:
    """Return the epoch seconds in `sent_at` or `expires_at`."""
    value = fields.get(name)
    return float(value) if isinstance(value, (int, float)) and 0 <= value < LAST_SECOND else None


def unique_key_in(fields: Mapping[str, Any]) -> str:
    """Return the key in the localkv that makes the call unique while it waits, or an empty text."""
    key = fields.get("unique")
    return key if isinstance(key, str) and key.startswith("qstore:unique:") else ""


def result_key(ref: str) -> str:
    """Return the key of the result: `{"data": {"return": …}}`, in the form of the arguments in a message."""
    return f"qstore:result:{ref}"


def progress_key(ref: str) -> str:
    """Return the key of the progress: `attempt`, `done`, `of` and `note`. It counts only while this attempt runs."""
    return f"qstore:progress:{ref}"
