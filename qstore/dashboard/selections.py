"""Selections of calls as the fields of a form: the boxes that an operator has ticked, and what a page has counted.

A form carries each counted call, so that a confirmation needs no storage, and any process can answer it.
"""

import json
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from datetime import datetime
from itertools import accumulate, pairwise

from pydantic import FiniteFloat, TypeAdapter

from qstore.calls.records import parse_ref
from qstore.calls.selection import Seen, Selection
from qstore.calls.stored import CallId
from qstore.errors import InvalidInput, short_repr
from qstore.explore.rows.filters import check_id

TICKED = "ticked"
"""The name of each box. A browser sends this field once for each box, and the site joins the refs with commas."""

MOST_TICKED = 100
"""The most ticked calls of one action. No list shows more on one page."""

MOST_COUNTED = 100_000
"""The number of calls at which a confirmation stops counting."""

_LONGEST_JSON = 50 * MOST_COUNTED

_ENCODED = TypeAdapter(tuple[FiniteFloat, list[tuple[str, Seen | None, list[int]]]])
"""The time of the count, and groups of calls: their queue, their state or None if they are dead, and the differences
between their ids, which compress well."""


def ticked_refs(text: str) -> list[str]:
    """Return the refs in the field `ticked`, each once."""
    refs = list(dict.fromkeys(text.split(","))) if text else []
    if len(refs) > MOST_TICKED:
        raise InvalidInput(
            TICKED,
            f"expected at most {MOST_TICKED} calls, found {len(refs):,}. For more, act on all that match a search",
        )
    for ref in refs:
        if parse_ref(ref) is None:
            raise InvalidInput(TICKED, f"expected a ref such as default:41, found {short_repr(ref)}")
    return refs


def encode(selection: Selection) -> str:
    """Return counted calls, whose states were read, as the value of the field `calls`."""
    groups: dict[tuple[str, Seen | None], list[int]] = {}
    for queue in selection.numbers():
        for id in sorted(selection.ids(queue)):
            groups.setdefault((queue, selection.messages[queue].get(id)), []).append(id)
    rows = [
        (queue, state, [id - previous for previous, id in pairwise([0, *ids])])
        for (queue, state), ids in groups.items()
    ]
    text = json.dumps([selection.counted_at, rows], separators=(",", ":"))
    return urlsafe_b64encode(zlib.compress(text.encode())).decode()


def encode_one(queue: str, id: int, now: datetime, attempts: int | None = None) -> str:
    """Encode a call that a page shows as dead, or with `attempts` as queued."""
    selection = Selection(counted_at=now.timestamp())
    if attempts is None:
        selection.dead[queue].add(id)
    else:
        selection.messages[queue][id] = Seen(is_running=False, attempts=attempts)
    return encode(selection)


def decode(text: str) -> Selection:
    """Return the calls in the field `calls`."""
    try:
        counted_at, rows = _ENCODED.validate_json(
            zlib.decompressobj().decompress(urlsafe_b64decode(text), _LONGEST_JSON)
        )
    except ValueError, zlib.error:
        raise InvalidInput("calls", "expected the calls that a page has counted. Load that page again") from None
    selection = Selection(counted_at=counted_at)
    for queue, state, differences in rows:
        ids = [check_id("calls", id) for id in accumulate(differences)]
        if state is None:
            selection.dead[queue].update(ids)
        else:
            selection.messages[queue].update(dict.fromkeys(ids, state))
    return selection


def encode_affected(affected: Mapping[str, set[CallId]]) -> str:
    """Return `Effects.affected` as the value of the field `affected`."""
    parts = []
    for kind, calls in affected.items():
        selection = Selection(counted_at=0)
        for queue, id in calls:
            selection.dead[queue].add(id)
        parts.append(f"{kind}:{encode(selection)}")
    return ",".join(parts)


def decode_affected(text: str) -> dict[str, set[CallId]]:
    """Return the calls in the field `affected`."""
    parts = (part.partition(":") for part in text.split(",") if part)
    return {kind: decode(encoded).calls() for kind, _, encoded in parts}
