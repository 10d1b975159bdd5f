"""Lets a search for an error skip the values that it quotes."""

from qstore.backends.database.dialect import Dialect
from qstore.common.quoted_values import MARKERS


class BeforeValues(str):
    """A text to search for, which must occur in the part of an error that `before_values` returns."""

    __slots__ = ()


def ends_before_values(sql: Dialect, column: str, part: str) -> tuple[str, dict[str, str]]:
    """Return the condition that the first occurrence of a text ends within `before_values`, and its parameters."""
    part_end = f"{sql.position(column, ':visible_part')} + {len(part)}"
    conditions = []
    values = {"visible_part": part}
    for number, marker in enumerate(MARKERS):
        start = sql.position(column, f":marker_{number}")
        conditions.append(f"({start} = 0 OR {part_end} <= {start} + {len(marker)})")
        values[f"marker_{number}"] = marker
    return " AND ".join(conditions), values
