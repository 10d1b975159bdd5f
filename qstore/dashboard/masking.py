"""Masks the texts of fields that are named like a secret, and the secrets in URLs.

Each page passes stored JSON through `masked`.
"""

import json
import re
from collections.abc import Callable, Iterator

from qstore.common.masking import MASK, is_secret, without_url_secrets

LONGEST_PLAIN_PART = 16
"""A longer part of a web address is masked if it has a digit or a capital, as a random token has."""

_WEB_ADDRESS = re.compile(r"""(?P<site>https?://[^\s"'<>/?#]*+)(?P<rest>[^\s"'<>]*+)""", re.IGNORECASE)
_PART = re.compile(r"(?<==)[^&#]+|[^/?#&;=]+")
"""Matches the value of a parameter, or any other part behind the host."""
_DIGIT_OR_CAPITAL = re.compile("[0-9A-Z]")

_TOKEN = re.compile(r'(?P<text>"(?:[^"\\]++|\\.?)*+"?)(?P<colon>\s*+:)?|[{}\[\],]', re.DOTALL)
"""Matches the punctuation of JSON, or a text, which can be cut off. A text with a colon is the name of a field."""

_UNIQUE_KEY = '"qstore:unique:'
"""The start of the key that a call has for `unique=`. Applications build it from arguments."""

_JSON_IN_TEXT = ('"{', '"[')


def masked(text: str, name: str = "", *, is_cut: bool = False) -> str:
    """Return JSON without the texts in or below fields with a secret's name, and without the secrets in its URLs.

    All else, such as numbers, stays as it is. The text can also be no JSON. `name`: what the whole JSON is the value
    of, such as an argument or a step. `is_cut`: whether the text is only the start of the stored one.
    """
    return _masked_json(_without_cut_part(text) if is_cut else text, name, _masked_text)


def _masked_text(text: str) -> str:
    """Return a plain text without the secrets in its URLs."""
    if "=" not in text and "://" not in text:  # most texts, and the punctuation of JSON
        return text
    return _WEB_ADDRESS.sub(_without_random_parts, without_url_secrets(text))


def has_masked_field(text: str, name: str = "") -> bool:
    """Whether `masked` hides a whole text of some JSON, and not only parts of URLs."""
    return _masked_json(text, name, lambda plain: plain) != text


def reveals_secret(group: str, payload: str) -> bool:
    """Whether a group has a URL with a secret, or a text that is masked in its message, as with `group="api_key"`."""
    if _masked_text(group) != group:
        return True
    secrets = (_decoded(value[0]) for value, is_masked in _values(payload, "") if is_masked)
    shortest_part = 8  # a shorter text can be a part of a group by chance
    return any(secret == group or (len(secret) >= shortest_part and secret in group) for secret in secrets)


def _without_random_parts(address: re.Match[str]) -> str:
    return address["site"] + _PART.sub(_masked_if_random, address["rest"])


def _masked_if_random(part: re.Match[str]) -> str:
    can_be_random = len(part[0]) > LONGEST_PLAIN_PART and _DIGIT_OR_CAPITAL.search(part[0])
    return MASK if can_be_random else part[0]


def _without_cut_part(text: str) -> str:
    """Remove the last part of a URL in which a text was cut. Only its end would tell a login from a host."""
    start_of_word = max(text.rfind(separator) for separator in ' \n"') + 1
    if "://" not in text[start_of_word:].replace("\\/", "/"):
        return text
    end_of_parts = max(text.rfind(separator) for separator in "/?#&=") + 1
    return f"{text[:end_of_parts]}…"


def _masked_json(text: str, name: str, mask_plain: Callable[[str], str]) -> str:
    """Mask the fields with a secret's name. `mask_plain` gets each other text."""
    parts = []
    position = 0
    for value, is_masked in _values(text, name):
        parts.append(mask_plain(text[position : value.start()]))
        parts.append(f'"{MASK}"' if is_masked else _masked_string(value[0], mask_plain))
        position = value.end()
    return "".join(parts) + mask_plain(text[position:])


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


def _masked_string(quoted: str, mask_plain: Callable[[str], str]) -> str:
    """Mask a string of JSON. It can contain JSON itself, such as the body of a webhook."""
    inner = _decoded(quoted) if "\\" in quoted else quoted.strip('"')
    shown = _masked_json(inner, "", mask_plain) if quoted.startswith(_JSON_IN_TEXT) else mask_plain(inner)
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
