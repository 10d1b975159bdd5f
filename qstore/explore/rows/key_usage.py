"""Reads the sizes of a localkv's prefixes, its held locks and its topics. The database does the grouping."""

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
from qstore.localkv.caches.layout import ENTRY_PATTERN, HASHED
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

MOST_GROUPS = 1000
"""The number of the largest prefixes among which `first_words` looks for words."""

_LETTER = r"(?:[^\W\d]|[-.])"
_WITH_DIGITS = rf"(?=[^:/]{{2,12}}[:/]){_LETTER}+(?:\d{_LETTER}*){{1,2}}"
"""Matches a word such as `oauth2`. It must be shorter than other words, because a token can also have few digits."""

_FIRST_WORD = re.compile(rf"{FLASK_CACHE_PREFIX}|(?:{_LETTER}{{1,24}}|{_WITH_DIGITS})[:/]")

_FIGURES = """count(*), sum(size) AS bytes, sum(CASE WHEN expires_at <= :now THEN 1 ELSE 0 END),
      count(*) - count(expires_at)"""

_IS_LIVE = "(expires_at IS NULL OR expires_at > :now)"


def prefixes(localkv: Reader, prefix: str, limit: int | None) -> list[Record]:
    """Return the figures of each next part of the keys after a prefix, the largest first."""
    most = HIGHEST_INTEGER if limit is None else min(check_int("limit", limit, at_least=0), HIGHEST_INTEGER)
    keys = _starting_with(localkv, prefix)
    part = f"substr({_rest(prefix)}, 1, {_length_of_part(localkv, prefix)})"
    return [_figures(prefix + part, counts) for part, counts in _grouped(keys, part, "length(value)", most)]


def first_word(name: str) -> str:
    """Return the text up to the first `:` or `/` if that is a short word, or else "". The rest can be a secret."""
    found = _FIRST_WORD.match(name)
    return found[0] if found else ""


def first_words(localkv: Reader) -> list[Record]:
    """Return rows like those of `prefixes` for each first word, and for each cache. Their `size` includes the keys."""
    end_of_cache = localkv.sql.position("m.key", ":hashed")
    length = f"CASE WHEN m.key LIKE :entry THEN {end_of_cache} ELSE {_length_of_part(localkv, '')} END"
    binds = {"entry": ENTRY_PATTERN, "hashed": f":{HASHED}"}
    groups = _grouped(localkv, f"substr(m.key, 1, {length})", _size_with_key(localkv), MOST_GROUPS, **binds)
    return [_figures(part, counts) for part, counts in groups if part.startswith("cache:") or first_word(part)]


def total(localkv: Reader) -> Record:
    """Return the figures of all keys, as a row of `first_words`."""
    query = f"SELECT {_FIGURES} FROM (SELECT {_size_with_key(localkv)} AS size, expires_at {_from(localkv)}) AS k"
    return _figures("", fetch(localkv, query)[1][0])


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


def of_each(localkvs: Sequence[Reader], read: Callable[[Reader], list[Record]]) -> list[Record]:
    """Return the records of one store after the other. If there are several stores, each record names its `store`."""
    if len(localkvs) == 1:
        return read(localkvs[0])
    return [{"store": localkv.location.name} | record for localkv in localkvs for record in read(localkv)]


def largest_prefixes(localkvs: Sequence[Reader], prefix: str, limit: int | None) -> list[Record]:
    """Return the largest prefixes of all stores together."""
    records = of_each(localkvs, lambda localkv: prefixes(localkv, prefix, limit))
    return sorted(records, key=lambda record: (-record["size"], record["prefix"]))[:limit]


def columns_for(localkvs: Sequence[Reader], columns: Sequence[Column]) -> Sequence[Column]:
    """Return the columns of the records from `of_each`."""
    return (Column("store", "word"), *columns) if len(localkvs) > 1 else columns


def _grouped(keys: Reader, part: str, size: str, most: int, **binds: str) -> list[tuple[str, Sequence[Any]]]:
    """Return the figures of each part, the largest first. `part` and `size` are SQL for a row."""
    query = f"""
        SELECT {keys.sql.undecoded("part")}, {_FIGURES}
        FROM (SELECT {part} AS part, {size} AS size, expires_at {_from(keys)}) AS k
        GROUP BY part ORDER BY bytes DESC, part LIMIT :most"""
    return [(as_text(text), counts) for text, *counts in fetch(keys, query, most=most, **binds)[1]]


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
