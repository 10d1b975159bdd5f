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

    Beyond 100 levels, MySQL's `json_valid` raises an error. So such a text is not parsed.
    """
    is_deep = f"{_closes_many_levels(text)} OR /*M! false AND */ {_has_too_many_levels(text)}"
    # Only MariaDB runs these comments. They turn each fault into one that it notices.
    checked = f"/*M! regexp_replace( */ {text} /*M! , _utf8mb4 x'{_FAULTS.encode().hex()}', '!') */"
    return f"CASE WHEN {is_deep} THEN NULL WHEN json_valid({checked}) THEN {text} END"


def _closes_many_levels(text: str) -> str:
    """Return a condition for a text that closes 50 levels at once. It finds the usual deep text, of any length."""
    # An index stores `instr` as `locate`, and then does not match the query.
    return f"locate(repeat(x'5d', 50), replace(CAST({text} AS BINARY), x'7d', x'5d')) > 0"


def _has_too_many_levels(text: str) -> str:
    """Return a condition for a text of at most 64 KiB that has more than 100 levels, or is broken.

    With a longer text, the regular expressions could exceed `regexp_time_limit`, which is an error too.
    """
    # Few texts open 100 levels, if the objects in a list count as one.
    merged = f"replace(CAST({text} AS BINARY), '}},{{', '')"
    opened = f"length({merged}) - length(replace(replace({merged}, '[', ''), '{{', ''))"
    # A backslash in a literal of an index would be doubled by each ALTER TABLE.
    unescaped = f"replace(replace({text}, char(92, 92 USING utf8mb4), ''), char(92, 34 USING utf8mb4), '')"
    angled = f"replace(replace(replace(replace({unescaped}, '[', '<'), '{{', '<'), ']', '>'), '}}', '>')"
    brackets = f"""regexp_replace({angled}, '"[^"]*"?|[^"<>]+', '')"""
    # A pattern cannot have 100 levels of groups itself. Each `replace` removes the innermost level.
    outer = f"replace(replace(replace(replace({brackets}, '<>', ''), '<>', ''), '<>', ''), '<>', '')"
    at_most_96 = "concat('^', repeat('(<', 96), repeat('>)*+', 96), '$')"
    return f"(length({text}) BETWEEN 101 AND 65536 AND {opened} > 100 AND {outer} NOT REGEXP {at_most_96})"


def if_matches(text: str, pattern: str) -> str:
    """Return SQL for a text if all of it matches a regular expression, or else for NULL.

    `$` alone would allow a final line break. Only MariaDB runs the comments. It gives an empty text without a match.
    """
    return f"/*M! nullif( */ regexp_substr({text}, '^({pattern})$(?![[:space:]])') /*M! , '') */"


def from_microseconds(number: str) -> str:
    """Return SQL for epoch microseconds as a DATETIME in UTC. `from_unixtime` would use the session's time zone."""
    return f"timestampadd(MICROSECOND, {number}, CAST('1970-01-01' AS DATETIME(6)))"


def text_at(path: str) -> str:
    """Return SQL for a value in the JSON `<0>` as a text, or for NULL if it is null. `path` is SQL."""
    value = f"json_extract(<0>, {path})"
    return exact(f"CASE WHEN json_type({value}) <> 'NULL' THEN json_unquote({value}) END")
