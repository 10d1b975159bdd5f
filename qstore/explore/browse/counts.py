"""Count the messages of a queue by their state, up to a limit."""

from __future__ import annotations

from sqlalchemy.exc import SQLAlchemyError

from qstore.backends.database.errors import display_name, in_one_line
from qstore.errors import QstoreError
from qstore.explore.rows import limits, lookups
from qstore.explore.rows.columns import to_seconds
from qstore.explore.rows.limits import Count, Counts, capped
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.statements import fetch


def count_queue(reader: Reader) -> Counts:
    """Return the counts of a queue, or the reason why it cannot be read."""
    try:
        with reader.connected() as connected:
            return _counts(connected)
    except (QstoreError, SQLAlchemyError) as error:
        place, unknown = reader.place, Count(0, is_capped=True)
        reason = str(error) if isinstance(error, QstoreError) else f"{display_name(place.engine)}: {in_one_line(error)}"
        return Counts(place.name, place.store, reason, unknown, unknown, unknown, unknown, None)


def _counts(reader: Reader) -> Counts:
    dead = "SELECT 1 FROM {dead_letters} LIMIT :cap" if reader.has("dead_letters") else "SELECT 1 WHERE 1 = 0"
    query = f"""SELECT * FROM (SELECT count(*) AS backlog, min(since) FROM ({lookups.backlog(reader)}) AS b) AS b,
      (SELECT count(*) AS held, count(CASE state WHEN 'in flight' THEN 1 END) AS in_flight
        FROM (SELECT state FROM ({lookups.held(reader)}) AS h LIMIT :searched) AS h) AS h,
      (SELECT count(*) AS dead FROM ({dead}) AS d) AS d"""
    now, [(backlog, since, held, in_flight, dead_letters)] = fetch(reader, query, **limits.binds())
    is_partial = held > limits.SEARCHED
    return Counts(
        name=reader.place.name,
        store=reader.place.store,
        error=None,
        backlog=capped(backlog),
        in_flight=capped(in_flight, is_partial=is_partial),
        delayed=capped(held - in_flight, is_partial=is_partial),
        dead=capped(dead_letters),
        oldest_ready=None if since is None else max(now - to_seconds(since, 1000), 0.0),
    )
