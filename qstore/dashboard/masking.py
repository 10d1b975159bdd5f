"""Masks the texts of fields that are named like a secret. Each page passes stored JSON through `masked`."""

import json
import re
from collections.abc import Iterator

MASK = "********"

_SECRET_NAME = re.compile(
    r"""
    pass_?(word|wd|phrase|code) | secret(?!ar) | token(?!i[sz]) | authorization | cookie | credential | signature
    | (api|access|private|signing|encryption|session)_?key | session_?id
    | (^|_)(auth|bearer|dsn|jwt|otp|pass|pwd)(_|$)
    """,
    re.VERBOSE,
)

_BETWEEN_WORDS = re.compile(r"[\W_]+|(?<=[a-z0-9])(?=[A-Z])")

_TOKEN = re.compile(r'(?P<text>"(?:[^"\\]++|\\.?)*+"?)(?P<colon>\s*+:)?|[{}\[\],]', re.DOTALL)
"""Matches the punctuation of JSON, or a text, which can be cut off. A text with a colon is the name of a field."""

_UNIQUE_KEY = '"qstore:unique:'
"""The start of the key that a call has for `unique=`. Applications build it from arguments."""

_JSON_IN_TEXT = ('"{', '"[')


def is_secret(name: str) -> bool:
    """Whether a name such as `reset_token`, `apiKey` or `X-Api-Key` suggests a secret."""
    return _SECRET_NAME.search(_BETWEEN_WORDS.sub("_", name).lower()) is not None


def masked(text: str, name: str = "") -> str:
    """Return JSON without the texts in or below fields with a secret's name. All else, such as numbers, stays as it is.

    The JSON can be cut off. `name`: what the whole JSON is the value of, such as an argument or a step.
    """
    parts = []
    position = 0
    for value, is_masked in _values(text, name):
        parts.append(text[position : value.start()])
        parts.append(f'"{MASK}"' if is_masked else _with_inner_json_masked(value[0]))
        position = value.end()
    return "".join(parts) + text[position:]


def reveals_secret(group: str, payload: str) -> bool:
    """Whether a group is made of a text that is masked in the payload of its message, as with `group="api_key"`."""
    secrets = (_decoded(value[0]) for value, is_masked in _values(payload, "") if is_masked)
    shortest_part = 8  # a shorter text can be a part of a group by chance
    return any(secret == group or (len(secret) >= shortest_part and secret in group) for secret in secrets)


def _values(text: str, name: str) -> Iterator[tuple[re.Match[str], bool]]:
    """Yield each text of JSON that is not the name of a field, and whether it must be masked.

    The first text of a list counts as the name of its second item, as in the pairs of HTTP headers.
    """
    is_masked = is_secret(name)
    containers = [is_masked]  # for the whole JSON and each open object or list: whether all in it is masked
    previous = ""
    names_secret = False
    for token in _TOKEN.finditer(text):
        if token["colon"]:
            is_masked = containers[-1] or is_secret(_decoded(token["text"]))
        elif token["text"]:
            yield token, is_masked or token[0].startswith(_UNIQUE_KEY)
        elif token[0] in "{[":
            containers.append(is_masked)
        elif token[0] == ",":
            is_masked = containers[-1] or names_secret
        elif len(containers) > 1:
            containers.pop()
        names_secret = previous == "[" and bool(token["text"]) and is_secret(_decoded(token["text"]))
        previous = token[0]


def _with_inner_json_masked(quoted: str) -> str:
    """Mask the JSON that a text contains, such as the body of a webhook."""
    if not quoted.startswith(_JSON_IN_TEXT):
        return quoted
    inner = _decoded(quoted)
    shown = masked(inner)
    return quoted if shown == inner else json.dumps(shown, ensure_ascii=False)


def _decoded(quoted: str) -> str:
    """Decode a text of JSON, which can be cut off, also within an escape."""
    without_last_escape = quoted.rpartition("\\")[0]
    for candidate in (quoted, f'{quoted}"', f'{without_last_escape}"'):
        try:
            return str(json.loads(candidate, strict=False))
        except ValueError:
            continue
    return quoted.strip('"')
