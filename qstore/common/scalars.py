"""Converts values that stand for a plain one: members of enums, and numpy's scalars, without importing numpy."""

from typing import Any, cast


def plain_text[T](value: T) -> T:
    """Convert a text of any subclass to a plain `str`. Return any other value unchanged.

    Drivers, `repr` and f-strings turn a member of an enum into its name, and not into its value.
    """
    return cast(T, str.__str__(value)) if isinstance(value, str) else value


def plain_number(value: Any) -> Any:
    """Convert a number or boolean of numpy to the type of Python. Return any other value unchanged."""
    return value.item() if _kind(value) in ("b", "i", "u", "f") else value


def plain_seconds(value: Any) -> Any:
    """Convert a `timedelta64` of numpy to seconds. Any other value goes through `plain_number`."""
    if _kind(value) != "m":
        return plain_number(value)
    try:
        return float(value / type(value)(1, "s"))
    except TypeError, OverflowError:  # months and years have no fixed length
        return value


def _kind(value: Any) -> str | None:
    kind: str | None = getattr(getattr(value, "dtype", None), "kind", None)
    return kind if kind and getattr(value, "shape", None) == () else None
