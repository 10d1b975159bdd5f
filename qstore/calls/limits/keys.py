"""The keys of limits. A key names a limit and, with `by=`, the value of its argument: `SCOPE:NAME:BY=VALUE`."""

import json
import re
from hashlib import sha256
from urllib.parse import quote, unquote

LONGEST_VALUE = 100
"""The most characters of an argument's JSON in the key of a limit. A longer value is hashed."""

TOKEN_LENGTH = 32
"""The characters of `starts.token` that identify a delivery. The JSON of the limit's `Rule` follows, for views."""


def fitted_token(token: str, longest: int | None) -> str:
    """Shorten a value of `starts.token` for a column of `longest` characters. Of 48, at least 15 stay random."""
    random, bracket, numbers = token.partition("[")
    if longest is None or len(token) <= longest or not bracket:
        return token
    at_once, rate, period = json.loads(bracket + numbers)
    rule = json.dumps([at_once, rate, float(f"{period:.10g}")], separators=(",", ":"))
    return random[: longest - len(rule)] + rule


def key_prefix(scope: str, name: str, by: str | None) -> str:
    """Return the beginning of a limit's keys. With `by`, the JSON of an argument or its hash follows."""
    return f"{scope}:{quote(name, safe='')}:{by or ''}="


def key_value(argument: object) -> str:
    """Return the end of the key for the value of a limit's parameter."""
    text = json.dumps(argument, sort_keys=True)
    if len(text) > LONGEST_VALUE:
        return sha256(text.encode()).hexdigest()
    return text


def is_hashed(value: str) -> bool:
    """Whether a text has the form of the hash that `key_value` returns for a long value."""
    return re.fullmatch("[0-9a-f]{64}", value) is not None


def parse_key(key: str) -> tuple[str, str | None, str | None]:
    """Return the name of a key's limit, its parameter, and the value."""
    head, _, value = key.partition("=")
    _scope, _, name_and_by = head.partition(":")
    name, _, by = name_and_by.partition(":")
    return unquote(name), by or None, value or None


def lock_order(key: str) -> tuple[bool, str]:
    """Return the sort key for the order in which all transactions lock limit keys.

    Keys with an argument value come first, because fewer calls wait for them.
    """
    _, by, _ = parse_key(key)
    return by is None, key
