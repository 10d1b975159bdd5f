"""Read the `kind` of messages, to compare it with the kinds that workers know."""

from __future__ import annotations

import json
import re
from collections import Counter

from qstore.backends.database.dialects import has_one_writer
from qstore.explore.columns import as_text
from qstore.explore.pages import fetch
from qstore.explore.reading import Reader
from qstore.stores import QUEUES

SAMPLE = 500
"""How many of the oldest messages, and of the newest ones, are read. Those of an unknown kind become the oldest."""

_BEGINNING = 4096
"""The number of characters that are read of each message in the sample."""

_FIRST_FIELD = re.compile(r'\{\s*"kind"\s*:\s*("(?:[^"\\]|\\.)*")')


def kind_of_message(reader: Reader, id: int) -> str | None:
    """Return the kind of a message, or None if it has none."""
    key = QUEUES[reader.place.store].key
    rows = fetch(reader, f"SELECT {_payload(reader, '{}')} FROM {{messages}} WHERE {key} = :id", id=id)[1]
    return _kind(rows[0][0]) if rows else None


def sample_of_kinds(reader: Reader) -> Counter[str]:
    """Count the kinds of the oldest and the newest messages."""
    key, payload = QUEUES[reader.place.store].key, _payload(reader, f"substr({{}}, 1, {_BEGINNING})")
    kinds = {
        id: _kind(text)
        for order in ("ASC", "DESC")
        for id, text in fetch(
            reader, f"SELECT {key}, {payload} FROM {{messages}} ORDER BY {key} {order} LIMIT {SAMPLE}"
        )[1]
    }
    return Counter(kind for kind in kinds.values() if kind is not None)


def _payload(reader: Reader, part: str) -> str:
    column = "event" if reader.place.kind.has_groups else "CASE WHEN payload_type = 'json' THEN payload_data END"
    sql = part.format(f"CAST({column} AS TEXT)")
    # On SQLite, a single text that is not UTF-8 would make the query fail.
    return f"CAST({sql} AS BLOB)" if has_one_writer(reader.place.engine.dialect) else sql


def _kind(stored: str | bytes | None) -> str | None:
    """Find the kind in a JSON object, or in its beginning. Tasks and events have it as their first field."""
    text = as_text(stored) or ""
    try:
        first = _FIRST_FIELD.match(text)
        fields = {"kind": json.loads(first[1])} if first else json.loads(text)
    except (ValueError, RecursionError):
        return None
    kind = fields.get("kind") if isinstance(fields, dict) else None
    return kind if isinstance(kind, str) and kind else None
