"""Parts of the SQL functions on MySQL and MariaDB. They contain no backslash, whose meaning depends on `sql_mode`."""

from qstore.formats.mysql import BY_BYTES

_VALID_STRING = r'"(?:[^"\\]++|\\["\\/bfnrtu])*+"'
_FAULTS = rf'(?-i){_VALID_STRING}(*SKIP)(*FAIL)|"|[-+.](?![0-9])|[0-9][eE](?![-+0-9])'
"""Matches what only MariaDB takes for JSON: a string with an unknown escape, and a number that lacks digits."""


def exact(text: str) -> str:
    """Return SQL for a text, or for UTF-8, as a text that is compared by its bytes."""
    return f"CONVERT({text} USING utf8mb4) {BY_BYTES}"


def document(text: str) -> str:
    """Return SQL for a text if it is valid JSON, or else for NULL.

    Beyond 100 levels, MySQL's `json_valid` raises an error. So a text that closes many levels at once is not parsed.
    """
    is_deep = f"instr(replace(CAST({text} AS BINARY), x'7d', x'5d'), repeat(x'5d', 50)) > 0"
    # Only MariaDB runs these comments. They turn each fault into one that it notices.
    checked = f"/*M! regexp_replace( */ {text} /*M! , _utf8mb4 x'{_FAULTS.encode().hex()}', '!') */"
    return f"CASE WHEN {is_deep} THEN NULL WHEN json_valid({checked}) THEN {text} END"


def if_matches(text: str, pattern: str) -> str:
    """Return SQL for a text if all of it matches a regular expression, or else for NULL.

    `$` alone would allow a final line break. Only MariaDB runs the comments. It gives an empty text without a match.
    """
    return f"/*M! nullif( */ regexp_substr({text}, '^({pattern})$(?![[:space:]])') /*M! , '') */"
