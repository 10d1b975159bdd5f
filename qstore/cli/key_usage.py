"""The commands `qstore kv prefixes`, `locks` and `topics`, which show what a localkv holds."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated

import typer

from qstore.backends.urls import of_store
from qstore.cli.output import (
    MOST_ROWS,
    Json,
    Place,
    Prefix,
    Schema,
    clock_time,
    echo,
    naming_of,
    print_json,
    print_list,
)
from qstore.stores import LOCALKV
lazy from qstore import open_view
lazy from qstore.explore.rows import key_usage
lazy from qstore.explore.rows.key_usage import Record
lazy from qstore.explore.rows.reading import Reader
lazy from qstore.explore.summary import size


def add_to(kv: typer.Typer) -> None:
    """Register the commands."""
    for command in (prefixes, locks, topics):
        kv.command()(command)


def prefixes(
    place: Place,
    starting_with: Annotated[str, typer.Argument(help="The prefix of the keys.", metavar="KEY_PREFIX")] = "",
    most: Annotated[int, typer.Option("-n", min=1, max=MOST_ROWS, help="The most prefixes.", metavar="N")] = 20,
    json: Json = False,
    prefix: Prefix = None,
    schema: Schema = None,
) -> None:
    """Show what fills a localkv: the largest prefixes of its keys.

    Each line is for the next part of the keys after KEY_PREFIX, up to the first : or /. Pass a printed prefix to see
    its next level. Keys without a further part share the line that has KEY_PREFIX itself. The size is that of the
    values, and includes expired keys. The command reads all keys with the prefix, and never writes.

    JSON has the keys prefix, rows, size, expired and without_expiry. With several localkvs, it also has store.
    """
    with _localkvs(place, prefix, schema) as localkvs:
        records = key_usage.largest_prefixes(localkvs, starting_with, most + 1)

    def cells(record: Record) -> Sequence[str]:
        name = record["prefix"]
        if name == starting_with:
            name = f"{name} (no further part)".lstrip()
        counts = (f"{record[column]:,}" for column in ("expired", "without_expiry"))
        return name, f"{record['rows']:,}", size(record["size"]), *counts

    headings = "prefix", "keys", "size", "expired", "without expiry"
    _print(records[:most], headings, cells, "No key matches.", right=headings[1:], json=json)
    if len(records) > most:
        echo(f"There are more than {most:,}. Pass a higher -n.", err=True)


def locks(place: Place, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Show the held locks and their owners.

    While an owner lives, its lock is renewed before it expires. To break a lock, delete the key qstore:lock:NAME. The
    command never writes.

    JSON has the keys name, host, pid and expires_at. With several localkvs, it also has store.
    """
    with _localkvs(place, prefix, schema) as localkvs:
        records = key_usage.of_each(localkvs, key_usage.locks)

    def cells(record: Record) -> Sequence[str]:
        expires = "never" if record["expires_at"] is None else clock_time(record["expires_at"])
        return record["name"], record["host"] or "", str(record["pid"] or ""), expires

    _print(records, ("lock", "host", "pid", "expires (UTC)"), cells, "No lock is held.", right=("pid",), json=json)


def topics(place: Place, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """Show the topics, with their entries that have not expired.

    The command never writes.

    JSON has the keys name, last_id, entries and size. With several localkvs, it also has store.
    """
    with _localkvs(place, prefix, schema) as localkvs:
        records = key_usage.of_each(localkvs, key_usage.topics)

    def cells(record: Record) -> Sequence[str]:
        return record["name"], str(record["last_id"] or ""), f"{record['entries']:,}", size(record["size"])

    headings = "topic", "last id", "entries", "size"
    _print(records, headings, cells, "There are no topics.", right=headings[1:], json=json)


@contextmanager
def _localkvs(place: str, prefix: str | None, schema: str | None) -> Iterator[list[Reader]]:
    with open_view(of_store(place, LOCALKV.name), naming=naming_of(prefix, schema)) as view:
        found = [location for location in view.places if location.store == LOCALKV.name]
        yield [Reader(location) for location in found or [view.place(LOCALKV.name)]]  # `place` raises the error


def _print(
    records: list[Record],
    headings: Sequence[str],
    cells: Callable[[Record], Sequence[str]],
    if_empty: str,
    *,
    right: Sequence[str],
    json: bool,
) -> None:
    if json:
        for record in records:
            print_json(record)
    elif records:
        rows = [(record.get("store", ""), *cells(record)) for record in records]
        print_list(("store", *headings), rows, right=right, long=0)
    else:
        echo(if_empty)
