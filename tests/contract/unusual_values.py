"""Values of any type, which the tests pass to every public function."""

from decimal import Decimal
from enum import Enum, IntEnum
from fractions import Fraction
from math import inf, nan
from pathlib import Path
from typing import Any


class Color(str, Enum):  # noqa: UP042  applications use this form
    """Enum member that is also a str."""

    RED = "red"


class Level(IntEnum):
    """Enum member that is also an int."""

    HIGH = 3


def _released() -> memoryview:
    view = memoryview(b"a")
    view.release()
    return view


MEGABYTE = 1_000_000


UNUSUAL_VALUES: list[Any] = [
    *(None, True, False, 0, 1, -1, 7, 2**31, 2**63 - 1, 2**63, -(2**63) - 1, 10**400, 10**5000, -(10**5000)),
    *(0.0, -0.0, 0.5, 5e-324, 1e308, -1e308, nan, inf, -inf, 1j, Decimal("NaN"), Fraction(1, 3)),
    *(
        "",
        " ",
        "a",
        "a\0b",
        "\0",
        "\ud800",
        "a\udfff",
        "😀",
        "é",
        "1:a",
        "../a",
        "'; DROP TABLE kv; --",
        "%",
        "_",
        "{kv}",
    ),
    *("x" * 512, "x" * MEGABYTE, "9" * MEGABYTE, "\ud800" * 100_000),
    *(b"", b"\xff\0", b"x" * MEGABYTE, bytearray(b"a"), memoryview(b"abcd")[::2], _released()),
    *(
        [],
        {},
        (),
        set(),
        [None],
        [[]],
        [()],
        [("a",)],
        {"a": None},
        {1: b""},
        {None: None},
        ["a", "b"],
        ("a", "b", "c"),
    ),
    *(object(), int, len, Color.RED, Level.HIGH, Path("a"), iter(()), iter([None]), ...),
]


def with_numpy(values: list[Any]) -> list[Any]:
    """Add numpy's scalars, if numpy is installed."""
    try:
        import numpy as np  # type: ignore[import-not-found,unused-ignore]  # an optional package
    except ImportError:
        return values
    scalars = (
        np.int64(1),
        np.int8(-1),
        np.uint64(2**64 - 1),
        np.float64(0.5),
        np.float64("nan"),
        np.float32(1),
        np.bool_(1),
    )
    return [*values, *scalars, np.str_("a"), np.str_("\0"), np.bytes_(b"a"), np.zeros(2), np.datetime64("2020")]


FLAGS = {"strict", "create", "portable", "if_not_exists", "read_only", "drop_data", "fair"}
"""Arguments that are only used as booleans."""


def has_bool(value: Any) -> bool:
    try:
        return isinstance(bool(value), bool)
    except TypeError, ValueError:
        return False
