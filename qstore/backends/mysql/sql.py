"""Parts of the stores' statements on MySQL and MariaDB."""

import json
from collections.abc import Iterable, Iterator, Sequence

MOST_KEYS = 1000
"""The most keys that `in_parts` puts into one statement."""

LIST_OF_BYTES = "JSON_TABLE(:keys, '$[*]' COLUMNS (k VARCHAR(2048) PATH '$')) AS listed"
"""A table with one row for each value of `listed(values)`."""

LISTED_BYTES = "unhex(listed.k)"
"""The value in such a row."""

LIST_OF_IDS = "JSON_TABLE(:keys, '$[*]' COLUMNS (k BIGINT PATH '$')) AS listed"


def by_id(table: str, alias: str, column: str) -> str:
    """Return a FROM clause that looks up the rows of `listed(ids)` by their primary key, in the order of the list.

    For `IN`, the planner scans a small table, also with FORCE INDEX. That would lock or wait for all its rows.
    """
    return _look_up(table, alias, column, LIST_OF_IDS, "listed.k")


def by_bytes(table: str, alias: str, column: str) -> str:
    """As `by_id`, for a primary key of bytes."""
    return _look_up(table, alias, column, LIST_OF_BYTES, LISTED_BYTES)


def by_text(table: str, alias: str, column: str) -> str:
    """As `by_id`, for a primary key of text. Pass its UTF-8 to `listed`."""
    return _look_up(table, alias, column, LIST_OF_BYTES, f"CONVERT({LISTED_BYTES} USING utf8mb4)")


def _look_up(table: str, alias: str, column: str, keys: str, value: str) -> str:
    return f"{keys} STRAIGHT_JOIN {{{table}}} AS {alias} FORCE INDEX (PRIMARY) ON {alias}.{column} = {value}"


def for_update(alias: str) -> str:
    """Return the locking clause for `by_id`. MySQL needs the name of the table, and MariaDB refuses it."""
    return f"FOR UPDATE /*!80000 OF {alias} */"


def lock_name(table: str, *parts: str) -> str:
    """Return the name of a lock for `get_lock`. Names are shared by all databases, and have at most 64 characters."""
    database = f"if(instr('{table}', '.'), '', concat('`', CONVERT(database() USING utf8mb4), '`.'))"
    return f"sha2(concat({database}, '{table}', {', '.join(parts)}), 224)"


def listed(keys: Iterable[int] | Iterable[bytes]) -> str:
    """Return the value of `:keys` in `by_id`, `by_bytes` and `by_text`."""
    return json.dumps([key.hex() if isinstance(key, bytes) else key for key in keys])


def in_parts(keys: Iterable[int] | Iterable[bytes]) -> Iterator[str]:
    """Yield values of `:keys` for any number of keys. They are sorted, so that all transactions lock in one order."""
    distinct: list[int] = sorted(set(keys))  # type: ignore[arg-type]  # bytes are treated alike
    for start in range(0, len(distinct), MOST_KEYS):
        yield listed(distinct[start : start + MOST_KEYS])


def on_duplicate_key(columns: Sequence[str], *, has_row_alias: bool) -> str:
    """Return the end of an INSERT that overwrites these columns of an existing row.

    MariaDB lacks the form with an alias, and MySQL warns of the other one.
    """
    if has_row_alias:
        return "AS new ON DUPLICATE KEY UPDATE " + ", ".join(f"{column} = new.{column}" for column in columns)
    return "ON DUPLICATE KEY UPDATE " + ", ".join(f"{column} = VALUES({column})" for column in columns)
