"""The checks of `doctor` for the workers of a queue: pauses, absent workers, unknown kinds and failures."""

from __future__ import annotations

import json
from collections.abc import Iterator

from qstore.backends.database.dialects import has_one_writer
from qstore.backends.database.errors import display_name
from qstore.backends.database.inspection import inspect_activity
from qstore.discovery import StoreLocation, find_stores
from qstore.errors import short_repr
from qstore.explore.activity.situation import Situation, epoch
from qstore.explore.doctor.finding import Finding
from qstore.explore.durations import format_duration
from qstore.explore.explain.explanation import count_messages, to_seconds
from qstore.explore.rows import states
from qstore.explore.rows.message_kinds import SAMPLE, sample_of_kinds
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import fetch
from qstore.explore.summary import Summary
from qstore.naming import SERVER
from qstore.stores import ACTIVITY, QUEUES

LONG = 3600
"""The seconds for which a message can be ready before `doctor` reports it."""

MANY_KINDS = 5
"""The number of unknown kinds that a finding names at most."""

_VISIBLE_SINCE = "SELECT min(visible_at) FROM {messages}"

_EXPIRED_SINCE = f"""
    SELECT lock_expiry FROM (SELECT seq, group_id, locked_by, lock_expiry FROM {{messages}} ORDER BY seq LIMIT {SAMPLE})
      AS m WHERE CASE WHEN locked_by IS NOT NULL AND lock_expiry < :now - {LONG} THEN {states.MESSAGE} END = 'ready'
    ORDER BY lock_expiry LIMIT 1
"""

_LAST_CLAIM = f"""
    SELECT max(last_claimed_at) FROM {{groups}}
    WHERE group_id IN (SELECT group_id FROM (SELECT group_id FROM {{messages}} ORDER BY seq LIMIT {SAMPLE}) AS m)
"""

_LAST_BACKLOG = """
    SELECT minute, backlog - (SELECT sum(succeeded + failed) FROM {totals} AS o
      WHERE o.queue = :queue AND o.minute >= t.minute)
    FROM (SELECT minute, backlog FROM {totals} WHERE queue = :queue AND backlog IS NOT NULL
      ORDER BY minute DESC LIMIT 1) AS t
"""

_LAST_FAILED = f"""
    SELECT message_id FROM {{attempts}} WHERE queue = :queue AND outcome = 'failed' ORDER BY id DESC LIMIT {SAMPLE}
"""


def check_workers(reader: Reader, situation: Situation | None, summary: Summary) -> Iterator[Finding]:
    """Find out why the messages of a queue do not move. Without an activity store, only their age can tell."""
    place = reader.place
    if situation is not None and situation.pause is not None:
        sentence = (
            f"the queue is {situation.describe_pause(situation.pause)}, so workers take no messages; resume it when"
            " they should go on"
        )
        yield Finding(str(place), "paused", sentence, f"resume PLACE {place.option}")
    elif summary.count("ready"):
        yield from _check_waiting(reader, situation)
    if situation is not None:
        yield from _check_kinds(reader, situation)
        yield from _check_failures(reader, situation)


def suggest_activity_store(place: StoreLocation) -> Iterator[Finding]:
    """Say how to add the activity store. The queues of one mount or file get the same hint."""
    with place.reading() as connection:
        state = inspect_activity(connection, place.mount)
    if state is None or state.exists or state.revision:
        return  # the tables of another program have its names, or it is damaged, which `migrate.check` reports
    command = "migrate upgrade PLACE --store activity"
    stores = [each.store for each in find_stores(place.bind, place.mount) if each.queue is None]
    mounted = f"pass stores={json.dumps([*stores, ACTIVITY.name])} to mount, and generate a revision"
    if place.naming.native:
        how, command = "open the queue with this version of qstore, or upgrade the file", "migrate upgrade PLACE"
        command += f" {place.option}" if place.label else ""
    elif not has_one_writer(place.engine.dialect) and place.mount == SERVER:
        how = f"if your application mounts the stores, {mounted}; otherwise, upgrade the database"
    else:
        how, command = mounted, ""
    which = "" if place.naming.native or place.mount == SERVER else f" with the prefix {place.mount.prefix!r}"
    sentence = (
        f"there is no activity store{which}, so workers record no failures, history or presence, and queues cannot be"
        f" paused. To add it: {how}"
    )
    yield Finding(display_name(place.engine), "no activity store", sentence, command, "hint")


def _check_waiting(reader: Reader, situation: Situation | None) -> Iterator[Finding]:
    subject, start = str(reader.place), "start a worker, or check that it uses this database"
    waited = _waited_in_groups(reader, situation) if reader.place.kind.has_groups else _waited(reader)
    if waited >= LONG:
        ready = f"a message has been ready for {format_duration(waited)}"
        if situation is None:
            sentence = f"{ready}, so no worker runs, or the workers are far behind; {start}"
            yield Finding(subject, "no worker", sentence)
        elif situation.alive:
            sentence = f"{ready}, although the queue has a living worker; add workers, or raise their concurrency"
            yield Finding(subject, "backlog", sentence, severity="hint")
        else:
            yield Finding(subject, "no worker", f"{ready}, and {situation.describe_absence()}; {start}")
    elif reader.place.kind.has_groups and situation is not None and _is_deserted(reader, situation):
        sentence = f"messages are ready, for an unknown time, and {situation.describe_absence()}; {start}"
        yield Finding(subject, "no recent worker", sentence, severity="hint")


def _waited(reader: Reader) -> float:
    """Return the seconds for which the oldest ready message has been ready."""
    now, [(since,)] = fetch(reader, _VISIBLE_SINCE)
    return now - to_seconds(since, 1000)


def _waited_in_groups(reader: Reader, situation: Situation | None) -> float:
    """Return the seconds for which a message of the transport is known to be ready. It stores no time of sending.

    A message is ready since the end of its lease or delay. And messages were left over if workers have handled fewer
    than the backlog that they counted last.
    """
    now, expired = fetch(reader, _EXPIRED_SINCE)
    times = [to_seconds(since) for (since,) in expired]
    if situation is not None and _is_deserted(reader, situation):
        times += [epoch(minute) + 60 for minute, left in situation.rows(_LAST_BACKLOG) if left > 0]
    return now - min(times, default=now)


def _is_deserted(reader: Reader, situation: Situation) -> bool:
    """Whether the transport had workers, but for a long time neither they nor other programs have claimed."""
    if not situation.workers or situation.now - situation.workers[0].seen_at < LONG:
        return False
    [(claimed_at,)] = fetch(reader, _LAST_CLAIM)[1]
    return situation.now - to_seconds(claimed_at or 0) >= LONG


def _check_kinds(reader: Reader, situation: Situation) -> Iterator[Finding]:
    if (known := situation.known_kinds) is None:
        return
    if unknown := [kind for kind, _ in sample_of_kinds(reader).most_common() if kind not in known]:
        names = ", ".join(map(short_repr, unknown[:MANY_KINDS]))
        names += f" and {len(unknown) - MANY_KINDS:,} more" if len(unknown) > MANY_KINDS else ""
        sentence = (
            f"no worker knows {'this kind' if len(unknown) == 1 else 'these kinds'} of waiting messages: {names};"
            f" start a worker that has imported {'its task' if len(unknown) == 1 else 'their tasks'}"
        )
        yield Finding(str(reader.place), "unknown kind", sentence)


def _check_failures(reader: Reader, situation: Situation) -> Iterator[Finding]:
    """Describe the message that has failed most often of late, if it is still in the queue."""
    failed = [int(id) for (id,) in situation.rows(_LAST_FAILED)]
    if not failed:
        return
    place, key = reader.place, QUEUES[reader.place.store].key
    state, until = (states.STORED, "lock_expiry") if place.kind.has_groups else (states.QUEUED, "visible_at")
    ids = ", ".join(map(str, set(failed)))
    query = f"SELECT {key}, {state}, {until} FROM {{messages}} AS m WHERE {key} IN ({ids}) ORDER BY {key}"
    if not (rows := fetch(reader, reader.completed(query))[1]):
        return
    id, state, until = max(rows, key=lambda row: failed.count(row[0]))
    if failure := situation.last_attempt(id):
        next_attempt = to_seconds(until, 1 if place.kind.in_seconds else 1000) if state == "delayed" else None
        sentence = f"message {id} {situation.describe_failure(failure, next_attempt)}"
        if others := len(rows) - 1:
            sentence += f". At least {count_messages(others)} more failed, too"
        yield Finding(str(place), "failing", sentence, f"history PLACE {id} --queue {place.name}", "hint")
