"""Find problems of a store, or of an application's engine."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

from sqlalchemy import URL, Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import sessionmaker

from qstore import migrate
from qstore.backends.binding import in_memory
from qstore.backends.binds import Bind, engine_of, reading, resolve
from qstore.backends.database.dialects import has_one_writer
from qstore.backends.database.errors import display_name, in_one_line
from qstore.backends.database.inspection import find_earlier_naming
from qstore.backends.sql import Statement
from qstore.backends.urls import Target, of_file
from qstore.discovery import StoreLocation, display_target
from qstore.errors import InvalidInput, QstoreError, StoreBusy
from qstore.explore import engine as viewing
from qstore.explore.activity.situation import Situation, read_situation
from qstore.explore.doctor import server, sqlite
from qstore.explore.doctor.finding import Finding
from qstore.explore.doctor.workers import check_workers, suggest_activity_store
from qstore.explore.explain.explanation import time_until
from qstore.explore.opening import open_view
from qstore.explore.rows.aggregates import blockage
from qstore.explore.rows.reading import Reader
from qstore.explore.summary import Summary, summarise
from qstore.explore.view import View
from qstore.formats import FORMATS
from qstore.formats.format import DEAD_LETTERS
from qstore.formats.postgresql import ids_behind
from qstore.naming import NATIVE, Naming
from qstore.stores import LOCALKV, QUEUES

LONG = timedelta(hours=1)
"""The time for which a group can be blocked before `doctor` reports it."""

_STUCK = Statement("SELECT count(*), min(seq) FROM {messages} WHERE locked_by IS NOT NULL AND lock_expiry IS NULL")

PLACES = (str, os.PathLike, URL)
"""The types of a file, a directory or a URL. Other targets are binds."""

_IDS_BEHIND = {name: Statement(f"SELECT highest {ids_behind(queue.key)}") for name, queue in QUEUES.items()}

MANY_EXPIRED = 10_000
"""The number of expired keys up to which `doctor` reports nothing."""


__all__ = ["Finding", "doctor"]


def doctor(target: Target | Bind, *, naming: Naming | None = None, queue: str | None = None) -> list[Finding]:
    """List the problems of stores, or of your own engine, and then hints. The list is empty if there are none.

    `queue`: check only the queue with this name, and its database.

    This writes nothing, but it reads all messages. If SQLite's write-ahead log is large, it also watches for half a
    second which processes read from the file.
    """
    if isinstance(target, sessionmaker):
        target = resolve(target, naming)
    if isinstance(target, Engine) and in_memory(target):
        return [Finding(display_name(target), "memory", sqlite.IN_MEMORY)]
    try:
        view = open_view(target, naming=naming, queue=queue)
    except (QstoreError, SQLAlchemyError) as error:
        if isinstance(error, InvalidInput):
            raise
        place = display_target(target) if isinstance(target, PLACES) else display_name(engine_of(target, naming))
        reason = str(error) if isinstance(error, QstoreError) else in_one_line(error)
        holders = _find_lock_holders(target, naming) if isinstance(error, StoreBusy) else ()
        return [
            Finding(place, "cannot be opened", reason.removeprefix(f"{place}: ")),
            *(Finding(place, "write lock", sentence) for sentence in holders),
        ]
    with view:
        found = dict.fromkeys(_findings(view, own=isinstance(target, Engine)))
        if queue is None:
            found |= dict.fromkeys(_find_lost_stores(view))
        return sorted(found, key=lambda each: each.severity == "hint")


def _find_lock_holders(target: Target | Bind, naming: Naming | None) -> list[str]:
    """Name the processes whose locks keep others from reading."""
    if not isinstance(target, PLACES):
        return _describe_lock_holders(engine_of(target, naming))
    engine = viewing.create(of_file(target))
    try:
        return _describe_lock_holders(engine)
    finally:
        engine.dispose()


def _describe_lock_holders(engine: Engine) -> list[str]:
    if has_one_writer(engine.dialect):
        return list(sqlite.writers(engine.url.database or ""))
    with suppress(QstoreError, SQLAlchemyError), engine.connect() as connection:
        return list(server.locked_tables(connection))
    return []


def _findings(view: View, *, own: bool) -> Iterator[Finding]:
    checked: set[Engine] = set()
    for place in view.places:
        engine = place.engine
        try:
            place.state()  # FormatError if this is the file of another program, to which the checks do not apply
            if engine not in checked:
                checked.add(engine)
                one_writer = has_one_writer(engine.dialect)
                checks = sqlite.checks(engine, own=own) if one_writer else server.checks()
                yield from _run_checks(display_name(engine), resolve(place.bind, place.naming), checks)
            yield from _check_store(place)
        except (QstoreError, SQLAlchemyError) as error:
            reason = str(error) if isinstance(error, QstoreError) else in_one_line(error)
            yield Finding(str(place), "cannot be read", reason.removeprefix(f"{display_name(engine)}: "))


def _run_checks(
    subject: str, bind: Bind, checks: Iterator[tuple[str, Callable[[Connection], Iterator[str]]]]
) -> Iterator[Finding]:
    for kind, check in checks:
        with reading(bind) as connection:
            for sentence in check(connection):
                found_in = "this Python" if kind == "SQLite bug" else subject
                yield Finding(found_in, kind, sentence, severity="hint" if kind in sqlite.HINTS else "problem")


def _find_lost_stores(view: View) -> Iterator[Finding]:
    """Find stores without tables in an application's database, although its version table has their revisions."""
    for naming, place in {each.mount: each for each in view.places if not each.naming.native}.items():
        present = {each.store for each in view.places if each.naming == naming}
        for revision in migrate.current(place.bind, naming=naming):
            store = revision.partition(".")[0]
            if store not in present:
                for sentence in migrate.check(place.bind, naming=naming, stores=(store,)):
                    yield Finding(display_name(place.engine), "not whole", sentence, "migrate upgrade PLACE")


def _check_store(place: StoreLocation) -> Iterator[Finding]:
    store, which = place.store, _which(place)
    if _is_new_to_qstore(place):
        sentence = "the file is fine; qstore adds its side tables when it first opens it"
        yield Finding(str(place), "new to qstore", sentence, severity="hint")
    else:
        for sentence in migrate.check(place.bind, naming=place.naming, stores=(store,)):
            command = f"repair PLACE{which}" if "migrate." in sentence else ""
            if "of an earlier release" in sentence:
                command = f"migrate upgrade PLACE{which}"
            about = sentence.removeprefix(f"queue {place.queue}, ").removeprefix(f"{store}: ")
            yield Finding(str(place), "not whole", about, command)
    if (state := place.state()).missing:
        return  # the following checks need all tables
    if state.is_complete and state.lacking:
        sentence = (
            f"the store works, but without the features of {', '.join(each.id for each in state.lacking)}; upgrade it,"
            " or let your application's Alembic generate a revision"
        )
        yield Finding(str(place), "older revision", sentence, f"migrate upgrade PLACE{which}", "hint")
    if _has_hidden_store(place):
        sentence = (
            "tables without a prefix contain an older store, which the default naming does not use; read it with"
            " naming=qstore.NATIVE, and drop it when you no longer need it"
        )
        yield Finding(str(place), "older store", sentence, severity="hint")
    reader = Reader(place)
    summary, situation = summarise(reader), read_situation(reader) if place.kind.is_queue else None
    found = [
        *_check_rows(place, summary),
        *(_check_groups(place, situation) if place.kind.has_groups else ()),
        *(_check_ids(place) if store in _IDS_BEHIND else ()),
    ]
    yield from (Finding(str(place), kind, sentence, command) for kind, sentence, command in found)
    if place.kind.is_queue:
        yield from check_workers(reader, situation, summary)
        if situation is None and not _is_new_to_qstore(place):
            yield from suggest_activity_store(place)


def _which(place: StoreLocation) -> str:
    """Return the option that limits a command for all stores to this queue, if the queue needs its name."""
    return f" {place.option}" if place.label else ""


def _has_hidden_store(place: StoreLocation) -> bool:
    """Whether the second release has created this store beside one of the first release."""
    with place.reading() as connection:
        return find_earlier_naming(connection, place.naming, place.store) == NATIVE


def _is_new_to_qstore(place: StoreLocation) -> bool:
    """Whether another program created this file, and qstore has not added its side tables yet."""
    state = place.state()
    side_tables = FORMATS[place.store].schemas[place.engine.name].extra_columns.keys() - {DEAD_LETTERS}
    is_plain = bool(side_tables) and side_tables <= state.missing_extras
    return place.naming.native and state.revision is None and not state.missing and is_plain


def _check_ids(place: StoreLocation) -> Iterator[tuple[str, str, str]]:
    if has_one_writer(place.engine.dialect) or not place.has_dead_letters():
        return
    with place.reading() as connection:
        highest = connection.execute(_IDS_BEHIND[place.store].clause(place.naming.of(place.store))).scalar()
    if highest is not None:
        sentence = (
            f"PostgreSQL generates ids again that are in use, up to {highest:,}, so new messages are refused: a restore"
            " or replication has not copied the sequence; repair the store"
        )
        yield "used ids", sentence, f"repair PLACE{_which(place)}"


def _check_groups(place: StoreLocation, situation: Situation | None) -> Iterator[tuple[str, str, str]]:
    with place.reading() as connection:
        stuck, seq = connection.execute(_STUCK.clause(place.naming.of(place.store))).one()
    if stuck and has_one_writer(place.engine.dialect):  # on PostgreSQL, workers get such a message
        sentence = (
            f"{stuck:,} message{' is' if stuck == 1 else 's are'} locked without an expiry by another program, so no"
            f" worker can claim {'it' if stuck == 1 else 'them'}; release {'it' if stuck == 1 else 'each of them'}"
        )
        yield "stuck", sentence, f"release PLACE {seq} {place.option}"
    found = blockage(Reader(place), LONG)
    if orphaned := found.orphaned:
        sentence = (
            f"{orphaned:,} group{' has' if orphaned == 1 else 's have'} messages but no row in the groups table, so no"
            " worker can claim them; repair the store, which creates the row"
        )
        yield "orphaned", sentence, f"repair PLACE{_which(place)}"
    if found.longest is not None:
        sentence = _describe_blocked(found.longest)
        if situation and (worker := situation.holder(found.longest["head"], found.longest["locked_by"])):
            sentence += f". The worker {situation.describe_life(worker)}"
        if others := found.blocked - 1:
            sentence += f". {others:,} other group{' is' if others == 1 else 's are'} blocked, too"
        yield "blocked", sentence, f"release PLACE {found.longest['head']} {place.option}"


def _describe_blocked(group: dict[str, Any]) -> str:
    head, holder, expiry = group["head"], repr(group["locked_by"]), group["lock_expiry"]
    until = f"until {time_until(expiry.timestamp(), (expiry - group['lease_left']).timestamp())}"
    if group["state"] == "delayed":
        reason = f"message {head} is delayed {until}. To deliver it now, release it"
    else:
        reason = f"{holder} has message {head} {until}. If {holder} no longer runs, release the message"
    return f"group {group['group_id']!r} is blocked: {reason}"


def _check_rows(place: StoreLocation, summary: Summary) -> Iterator[tuple[str, str, str]]:
    if dead := summary.count("dead"):
        one = dead == 1
        sentence = (
            f"{dead:,} message{' is a dead letter' if one else 's are dead letters'}: workers could not handle"
            f" {'it' if one else 'them'}; look at the reason, correct the cause, and then return"
            f" {'it' if one else 'them'} to the queue with --redrive"
        )
        yield "dead letters", sentence, f"dead-letters PLACE {place.option}"
    if summary.store == LOCALKV.name and summary.count("expired") > max(MANY_EXPIRED, summary.count("live")):
        sentence = (
            f"{summary.count('expired'):,} of {summary.rows:,} keys have expired and still use disk space; delete them"
            " with purge_expired"
        )
        yield "expired", sentence, "purge PLACE --expired"
