"""Read a result that is too large for memory, without keeping a transaction open while the caller works on it."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import islice
from tempfile import SpooledTemporaryFile

from sqlalchemy import Connection, text
from sqlalchemy.exc import SQLAlchemyError

from qstore.backends.database.dialects import has_one_writer
from qstore.explore.engine import UNBUFFERED, has_temporary_directory
from qstore.explore.rows.columns import Rows, as_text
from qstore.explore.rows.reading import Reader

PORTION = 1_000
"""The number of rows that are fetched at once."""

IN_MEMORY = 1_000_000
"""Bytes: a larger result goes to a temporary file."""


def spooled(reader: Reader, query: str, size: int) -> Iterator[Rows]:
    """Copy the result of a query to a temporary file, and yield it in pages. Without rows, yield one empty page.

    This is for an order that no index has. A query for each page would sort all rows each time, and would miss or
    repeat the rows that change their place in between.
    """
    with SpooledTemporaryFile(IN_MEMORY if has_temporary_directory() else 0) as file:
        with reader.place.reading() as connection:
            sql = reader.place.naming.of(reader.place.store).render(query)
            for rows in _portions(connection, sql, reader.times(reader.now(connection))):
                file.write(json.dumps(list(map(tuple, rows)), default=as_text).encode() + b"\n")
        file.seek(0)
        stored = (row for line in file for row in json.loads(line))
        yield list(islice(stored, size))
        while page := list(islice(stored, size)):
            yield page


def _portions(connection: Connection, sql: str, binds: Mapping[str, object]) -> Iterator[Rows]:
    if has_one_writer(connection.dialect):
        with closing(connection.execute(text(UNBUFFERED + sql), binds)) as result:
            yield from result.partitions(PORTION)
        return
    # Unlike SQLAlchemy's `stream_results`, a cursor WITH HOLD also works in autocommit mode.
    connection.execute(text(f"DECLARE qstore_spool NO SCROLL CURSOR WITH HOLD FOR {sql}"), binds)
    try:
        while rows := connection.exec_driver_sql(f"FETCH {PORTION} FROM qstore_spool").all():
            yield rows
    finally:
        with suppress(SQLAlchemyError):  # a failed transaction has closed the cursor
            connection.exec_driver_sql("CLOSE qstore_spool")
