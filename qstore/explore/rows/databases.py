"""The statements and expressions of a view that differ as a whole between the databases."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from typing import NamedTuple

from sqlalchemy import Connection, Dialect, bindparam, inspect, text
from sqlalchemy.exc import NoSuchTableError, SQLAlchemyError

from qstore.backends.engines import log_size
from qstore.backends.sql import MYSQL_NOW, SERVER_NOW
from qstore.discovery import StoreLocation
from qstore.explore.engine import UNBUFFERED
from qstore.explore.rows.columns import Rows
from qstore.formats.naming import MYSQL
from qstore.orm.call_functions import kind_in_file, kind_on_mysql, kind_on_postgresql
from qstore.orm.mysql import exact, from_microseconds

PORTION = 1_000
"""The number of rows that are fetched at once."""


class Reads(NamedTuple):
    """How a view reads one kind of database. In an expression, `{0}` is the argument."""

    columns: Callable[[Connection, StoreLocation, str], set[str]]
    """Returns the columns of a table of a store. There are none if the table is missing."""
    portions: Callable[[Connection, str, Mapping[str, object]], Iterator[Rows]]
    """Yields the rows of a query, without holding all of them in memory."""
    sizes: Callable[[Connection, StoreLocation], tuple[int, int | None]]
    """Returns the bytes of a store, and those of its write-ahead log."""
    kind: Callable[[str], str]
    """Returns the `kind` of a JSON text."""
    as_bytes: str
    """A text as UTF-8. The result can end after `{size}` characters."""
    length: str
    """The number of bytes in the text or value `{0}`, which `{bytes}` has as bytes."""
    timestamp: str
    """Epoch microseconds as a time in an SQL view."""
    group_id: str = "group_id"
    """The group id as a text in an SQL view."""
    without_id: str = "rtrim({0}, '0123456789')"
    """The key of a topic's entry, up to and including its last colon."""
    clock: str = ""
    """A query for the server's time in epoch seconds."""
    schema: str = ""
    """A query for the server's time, and for a value that changes with the tables and columns of `:schema`."""
    finds_waiting_in_page: bool = False
    """Whether grouping a page of messages is quicker than a search in the index for each message."""


def _columns_in_file(connection: Connection, location: StoreLocation, table: str) -> set[str]:
    try:
        found = inspect(connection).get_columns(location.naming.name(location.store, table), location.naming.schema)
    except NoSuchTableError:
        return set()
    return {column["name"] for column in found}


def _portions_of_file(connection: Connection, sql: str, binds: Mapping[str, object]) -> Iterator[Rows]:
    with closing(connection.execute(text(UNBUFFERED + sql), binds)) as result:
        yield from result.partitions(PORTION)


def _sizes_of_file(_: Connection, location: StoreLocation) -> tuple[int, int | None]:
    path = location.engine.url.database or ""
    return (os.stat(path).st_size if os.path.exists(path) else 0), log_size(location.engine)


_SQLITE = Reads(
    columns=_columns_in_file,
    portions=_portions_of_file,
    sizes=_sizes_of_file,
    kind=kind_in_file,
    as_bytes="CAST({0} AS BLOB)",
    length="length({bytes})",
    timestamp="strftime('%Y-%m-%d %H:%M:%f', CAST({0} AS FLOAT) / 1000000, 'unixepoch')",
)


def _columns_on_postgresql(connection: Connection, location: StoreLocation, table: str) -> set[str]:
    query = "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass(:table) AND attnum > 0 AND NOT attisdropped"
    return set(connection.scalars(text(query), {"table": location.names[table]}))


def _portions_on_postgresql(connection: Connection, sql: str, binds: Mapping[str, object]) -> Iterator[Rows]:
    # Unlike SQLAlchemy's `stream_results`, a cursor WITH HOLD also works in autocommit mode.
    connection.execute(text(f"DECLARE qstore_spool NO SCROLL CURSOR WITH HOLD FOR {sql}"), binds)
    try:
        while rows := connection.exec_driver_sql(f"FETCH {PORTION} FROM qstore_spool").all():
            yield rows
    finally:
        with suppress(SQLAlchemyError):  # a failed transaction has closed the cursor
            connection.exec_driver_sql("CLOSE qstore_spool")


def _sizes_on_postgresql(connection: Connection, location: StoreLocation) -> tuple[int, int | None]:
    parts = " + ".join(f"pg_total_relation_size('{location.names[table]}')" for table in location.kind.format.tables)
    return int(connection.exec_driver_sql(f"SELECT {parts}").scalar_one()), None


_POSTGRESQL = Reads(
    columns=_columns_on_postgresql,
    portions=_portions_on_postgresql,
    sizes=_sizes_on_postgresql,
    kind=kind_on_postgresql,
    as_bytes="convert_to(substr({0}, 1, {size}), 'UTF8')",
    length="octet_length({0})",
    timestamp="to_timestamp(CAST({0} AS FLOAT) / 1000000)",
    clock=f"SELECT {SERVER_NOW}",
    schema=f"""
    SELECT {SERVER_NOW},
      md5(string_agg(c.relname || '.' || a.attname, ' ' ORDER BY c.relname, a.attnum))
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
      JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND n.nspname <> 'pg_catalog'
      AND coalesce(n.nspname = CAST(:schema AS TEXT), pg_table_is_visible(c.oid))
""",
    finds_waiting_in_page=True,
)

_IN_SCHEMA = "table_schema = coalesce(:schema, database())"


def _columns_on_mysql(connection: Connection, location: StoreLocation, table: str) -> set[str]:
    query = text(f"SELECT column_name FROM information_schema.columns WHERE {_IN_SCHEMA} AND table_name = :table")
    values = {"schema": location.naming.schema, "table": location.naming.name(location.store, table)}
    return set(connection.scalars(query, values))


def _portions_on_mysql(connection: Connection, sql: str, binds: Mapping[str, object]) -> Iterator[Rows]:
    with closing(connection.execute(text(sql), binds, execution_options={"stream_results": True})) as result:
        yield from result.partitions(PORTION)


def _sizes_on_mysql(connection: Connection, location: StoreLocation) -> tuple[int, int | None]:
    query = text(
        "SELECT sum(data_length + index_length) FROM information_schema.tables"
        f" WHERE {_IN_SCHEMA} AND table_name IN :tables"
    ).bindparams(bindparam("tables", expanding=True))
    tables = [location.naming.name(location.store, table) for table in location.kind.format.tables]
    return int(connection.scalar(query, {"schema": location.naming.schema, "tables": tables}) or 0), None


def _kind_on_mysql(payload: str) -> str:
    """Double the braces in the literals of the expression, because braces in a statement name its tables."""
    return kind_on_mysql(payload).replace("{", "{{").replace("}", "}}")


_MYSQL = Reads(
    columns=_columns_on_mysql,
    portions=_portions_on_mysql,
    sizes=_sizes_on_mysql,
    kind=_kind_on_mysql,
    as_bytes="CAST(substr({0}, 1, {size}) AS BINARY)",
    length="octet_length({0})",
    timestamp=from_microseconds("{0}"),
    group_id=exact("group_id"),
    without_id="left({0}, char_length({0}) - char_length(substring_index({0}, ':', -1)))",
    clock=f"SELECT {MYSQL_NOW}",
    schema=f"""SELECT {MYSQL_NOW}, sum(crc32(concat(table_name, '.', column_name)))
      FROM information_schema.columns WHERE {_IN_SCHEMA}""",
)

_READS = {"sqlite": _SQLITE, "postgresql": _POSTGRESQL, **dict.fromkeys(MYSQL, _MYSQL)}


def reads_of(dialect: Dialect) -> Reads:
    """Return how a view reads the database of a dialect."""
    return _READS[dialect.name]
