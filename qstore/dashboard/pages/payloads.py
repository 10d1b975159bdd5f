"""Format payloads and values for reading."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from qstore.calls.stored import StoredCall
from qstore.dashboard.masking import masked
from qstore.dashboard.request_context import RequestContext
from qstore.explore.browse import listing
from qstore.explore.rows.reading import Reader

_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s"{}\[\],:]+')

DEEPEST = 20
"""The level after which the indentation stops growing."""


LONGEST_VALUE = 65_536
"""The characters of an argument or result that a page shows."""

LONGEST_UNFOLDED = 2000
MOST_UNFOLDED_LINES = 30

MOST_BYTES_FOR_LIST = 8 * 2**20
"""The bytes of long calls that a list reads, to show the arguments behind a long one."""


class ShownValue(NamedTuple):
    """An argument or a result without secrets. `size`: the bytes of its whole JSON."""

    text: str
    size: int
    is_cut: bool

    @property
    def is_long(self) -> bool:
        """Whether a page folds the value."""
        return len(self.text) > LONGEST_UNFOLDED or self.text.count("\n") > MOST_UNFOLDED_LINES


def shown_value(text: str, name: str) -> ShownValue:
    """Mask, indent and cut JSON. `name`: what it is the value of."""
    shown = indented(masked(text, name))
    is_cut = len(shown) > LONGEST_VALUE
    size = len(text.encode(errors="replace"))
    return ShownValue(f"{shown[:LONGEST_VALUE]}…" if is_cut else shown, size, is_cut)


def with_whole_arguments(context: RequestContext, queue: str, rows: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the rows of a list. If a payload ends within the arguments of a call, it is read whole."""
    if not (context.show_payloads and context.has_calls(queue)):
        return list(rows)
    ids = []
    bytes_left = MOST_BYTES_FOR_LIST
    for row in rows:
        if StoredCall.arguments_text(row["payload"] or "").endswith("…") and row["size"] <= bytes_left:
            ids.append(row["id"])
            bytes_left -= row["size"]
    whole = listing.payloads(Reader(context.view.place(queue)), ids, MOST_BYTES_FOR_LIST) if ids else {}
    return [{**row, "payload": whole.get(row["id"], row["payload"])} for row in rows]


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
