"""PostgreSQL's operators `@>` and `?` in Python. `test_generated.py` compares these functions with a server."""

from typing import Any


def contains(value: Any, wanted: Any) -> bool:
    """Return `value @> wanted`."""
    if isinstance(value, list) and not isinstance(wanted, list | dict):
        wanted = [wanted]  # only at the top
    return _has_part(value, wanted)


def _has_part(value: Any, part: Any) -> bool:
    match value, part:
        case dict(), dict():
            return all(key in value and _has_part(value[key], part[key]) for key in part)
        case list(), list():
            return all(any(_has_part(item, wanted) for item in value) for wanted in part)
    return bool(value == part) and isinstance(value, bool) == isinstance(part, bool)


def has_key(value: Any, key: str) -> bool:
    """Return `value ? key`."""
    return key in value if isinstance(value, list | dict) else bool(value == key)
