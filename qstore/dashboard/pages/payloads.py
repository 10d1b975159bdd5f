"""Format payloads and values for reading."""

import json
import re

_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s"{}\[\],:]+')

DEEPEST = 20
"""The level after which the indentation stops growing."""


def indented(text: str) -> str:
    """Indent JSON, and return any other text as it is.

    Only white space changes. `json.dumps` would round numbers, and drop keys that occur twice.
    """
    try:
        json.loads(text, parse_int=str)
    except ValueError, RecursionError:
        return text
    parts = []
    depth = 0
    for token in _TOKEN.findall(text):
        depth += (token in ("{", "[")) - (token in ("}", "]"))
        new_line = "\n" + "  " * min(depth, DEEPEST)
        if token in ("{", "[", ","):
            parts.append(token + new_line)
        elif token in ("}", "]"):
            parts.append(new_line + token)
        else:
            parts.append(": " if token == ":" else token)  # noqa: S105  a token of JSON
    return "".join(parts)
