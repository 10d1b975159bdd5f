"""Reads the sizes of a localkv's prefixes, its held locks and its topics. The database does the grouping."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from qstore.common.validation import HIGHEST_INTEGER, check_int, check_text
from qstore.explore.rows.columns import Column, as_text, to_dicts
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import instant
from qstore.explore.rows.statements import fetch, selected
from qstore.localkv.arguments import FLASK_CACHE_PREFIX
from qstore.localkv.interface import first_after
from qstore.localkv.lock_state import LOCK_PREFIX
from qstore.localkv.topics.layout import ENTRY_PREFIX, HEAD_PREFIX, entry_prefix

Record = dict[str, Any]

PREFIXES = (
    Column("prefix", "text"),
    Column("rows", "integer"),
    Column("size", "integer"),
    Column("expired", "integer"),
    Column("without_expiry", "integer"),
)
LOCKS = (Column("name", "text"), Column("host", "text"), Column("pid", "integer"), instant("expires_at", 1000))
TOPICS = (Column("name", "text"), Column("last_id", "integer"), Column("entries", "integer"), Column("size", "integer"))

LONGEST_OWNER = 4096
"""The bytes that are read of a lock's value. Any program can store a larger value under such a key."""

LEAST_SHARING = 10
"""The number of keys that must have a prefix for it to count as shared. A rarer prefix can reveal a single key."""

_FIGURES = """count(*), sum(size) AS bytes, sum(CASE WHEN expires_at <= :now THEN 1 ELSE 0 END),
      count(*) - count(expires_at)"""

_IS_LIVE = "(expires_at IS NULL OR expires_at > :now)"


def prefixes(localkv: Reader, prefix: str, limit: int | None) -> list[Record]:
    """Return the figures of each next part of the keys after a prefix, the largest first."""
    most = HIGHEST_INTEGER if limit is None else min(check_int("limit", limit, at_least=0), HIGHEST_INTEGER)
    return _by_next_part(localkv, prefix, "length(value)", least_keys=1, most=most)


def shared_prefixes(localkv: Reader, prefix: str, most: int) -> list[Record]:
    """Return the rows of `prefixes` that have at least `LEAST_SHARING` keys. Their `size` includes the keys."""
    return _by_next_part(localkv, prefix, _size_with_key(localkv), least_keys=LEAST_SHARING, most=most)


def is_shared(localkv: Reader, prefix: str) -> bool:
    """Whether a prefix ends with a whole part, and at least `LEAST_SHARING` keys have it."""
    keys = _starting_with(localkv, prefix)
    if not prefix.endswith((":", "/")) and prefix != FLASK_CACHE_PREFIX:
        return False
    return len(fetch(keys, f"SELECT 1 {_from(keys)} LIMIT {LEAST_SHARING}")[1]) == LEAST_SHARING


def total(localkv: Reader, prefix: str) -> Record:
    """Return the figures of all keys with a prefix, as a row of `shared_prefixes`."""
    keys = _starting_with(localkv, prefix)
    query = f"SELECT {_FIGURES} FROM (SELECT {_size_with_key(localkv)} AS size, expires_at {_from(keys)}) AS k"
    return _figures(prefix, fetch(keys, query)[1][0])


def locks(localkv: Reader, most: int = HIGHEST_INTEGER) -> list[Record]:
    """Return the first held locks by name. A key with another value also blocks its lock, but names no owner."""
    keys = _starting_with(localkv, LOCK_PREFIX).where(_IS_LIVE)
    columns = (Column("key", "text"), Column("owner", "payload", f"substr(value, 1, {LONGEST_OWNER})"), LOCKS[-1])
    query = f"SELECT {', '.join(selected(column, keys) for column in columns)} {_from(keys)} ORDER BY m.key LIMIT :most"
    return [
        {"name": row["key"].removeprefix(LOCK_PREFIX), **_owner(row["owner"]), "expires_at": row["expires_at"]}
        for row in to_dicts(columns, fetch(keys, query, most=most)[1])
    ]


def topics(localkv: Reader) -> list[Record]:
    """Return the topics by name, each with the figures of its entries that have not expired."""
    undecoded = localkv.sql.undecoded
    heads = _starting_with(localkv, HEAD_PREFIX).where(_IS_LIVE)
    query = f"SELECT {undecoded('m.key')}, substr(value, 1, 20) {_from(heads)} ORDER BY m.key"
    now, head_rows = fetch(heads, query)
    entries = _starting_with(localkv, ENTRY_PREFIX).where(_IS_LIVE)
    query = f"""
        SELECT {undecoded("start")}, count(*), sum(size)
        FROM (SELECT {_without_id(localkv)} AS start, length(value) AS size {_from(entries)}) AS e GROUP BY start"""
    figures = {as_text(start): (count, int(size)) for start, count, size in fetch(entries, query, now)[1]}
    found = []
    for key, value in head_rows:
        name = as_text(key).removeprefix(HEAD_PREFIX)
        count, size = figures.get(entry_prefix(name), (0, 0))
        found.append({"name": name, "last_id": _id_in(as_text(value)), "entries": count, "size": size})
    return found


def parts_of(prefix: str) -> list[str]:
    """Split a prefix as `prefixes` splits a key."""
    return re.findall(rf"^{FLASK_CACHE_PREFIX}|[^:/]*[:/]|[^:/]+", prefix)


def of_each(localkvs: Sequence[Reader], read: Callable[[Reader], list[Record]]) -> list[Record]:
    """Return the records of one store after the other. If there are several stores, each record names its `store`."""
    if len(localkvs) == 1:
        return read(localkvs[0])
    return [{"store": localkv.place.name} | record for localkv in localkvs for record in read(localkv)]


def largest_prefixes(localkvs: Sequence[Reader], prefix: str, limit: int | None) -> list[Record]:
    """Return the largest prefixes of all stores together."""
    records = of_each(localkvs, lambda localkv: prefixes(localkv, prefix, limit))
    return sorted(records, key=lambda record: (-record["size"], record["prefix"]))[:limit]


def columns_for(localkvs: Sequence[Reader], columns: Sequence[Column]) -> Sequence[Column]:
    """Return the columns of the records from `of_each`."""
    return (Column("store", "word"), *columns) if len(localkvs) > 1 else columns


def _by_next_part(localkv: Reader, prefix: str, size: str, *, least_keys: int, most: int) -> list[Record]:
    """Group the keys by their next part after a prefix. `size`: SQL for the bytes of a row."""
    keys = _starting_with(localkv, prefix)
    part = f"substr({_rest(prefix)}, 1, {_length_of_part(localkv, prefix)})"
    query = f"""
        SELECT {localkv.sql.undecoded("part")}, {_FIGURES}
        FROM (SELECT {part} AS part, {size} AS size, expires_at {_from(keys)}) AS k
        GROUP BY part HAVING count(*) >= {least_keys} ORDER BY bytes DESC, part LIMIT :most"""
    return [_figures(prefix + as_text(part), counts) for part, *counts in fetch(keys, query, most=most)[1]]


def _size_with_key(localkv: Reader) -> str:
    """Return SQL for the bytes of a key and its value."""
    reads = localkv.reads
    key = reads.as_bytes.format("m.key", size="length(m.key)")
    return f"{reads.length.format('m.key', bytes=key)} + length(value)"


def _starting_with(localkv: Reader, prefix: str) -> Reader:
    if not check_text("prefix", prefix, or_empty=True):
        return localkv
    end = first_after(prefix)
    localkv = localkv.where("m.key >= :start", start=prefix)
    return localkv if end is None else localkv.where("m.key < :end", end=end)


def _from(keys: Reader) -> str:
    return f"FROM {{kv}} AS m WHERE {' AND '.join(keys.conditions) or '1 = 1'}"


def _rest(prefix: str) -> str:
    """Return SQL for a key without the prefix."""
    return f"substr(m.key, {len(prefix) + 1})" if prefix else "m.key"


def _length_of_part(localkv: Reader, prefix: str) -> str:
    """Return SQL for the number of characters in the part of a key after the prefix. It is 0 without a separator."""
    colon = localkv.sql.position(_rest(prefix), "':'")
    slash = localkv.sql.position(_rest(prefix), "'/'")
    of_back_end = ""
    if FLASK_CACHE_PREFIX.startswith(prefix) and prefix != FLASK_CACHE_PREFIX:  # the others end with a colon
        whole = len(FLASK_CACHE_PREFIX)
        of_back_end = f"WHEN substr(m.key, 1, {whole}) = '{FLASK_CACHE_PREFIX}' THEN {whole - len(prefix)}"
    return f"CASE {of_back_end} WHEN {colon} = 0 OR {slash} BETWEEN 1 AND {colon} THEN {slash} ELSE {colon} END"


def _without_id(localkv: Reader) -> str:
    return localkv.reads.without_id.format("m.key")


def _figures(prefix: str, counts: Sequence[Any]) -> Record:
    names = [column.name for column in PREFIXES[1:]]
    return {"prefix": prefix} | {name: int(count or 0) for name, count in zip(names, counts, strict=True)}


def _owner(value: str) -> Record:
    fields = {}
    with suppress(ValueError, RecursionError):
        decoded = json.loads(value)
        if isinstance(decoded, dict):
            fields = decoded
    host = fields.get("host")
    pid = fields.get("pid")
    return {
        "host": host.encode(errors="replace").decode() if isinstance(host, str) else None,
        "pid": pid if type(pid) is int and 0 <= pid <= HIGHEST_INTEGER else None,
    }


def _id_in(head: str) -> int | None:
    is_id = head.isascii() and head.isdigit() and int(head) <= HIGHEST_INTEGER
    return int(head) if is_id else None
