"""The checks of `doctor` for a database on a PostgreSQL server."""

from collections.abc import Callable, Iterator

from sqlalchemy import Connection, text

from qstore.explore.durations import format_duration

Check = Callable[[Connection], Iterator[str]]

OLDEST = 140_000
"""The `server_version_num` of PostgreSQL 14."""

LONG = 600
"""Seconds after which `doctor` reports an open transaction."""

LOCKED = 3
"""Seconds after which `doctor` reports a transaction that has locked a table."""

NAPTIME = 60
"""Seconds: PostgreSQL's default for autovacuum_naptime."""

MANY_DEAD = 20_000
"""The number of dead rows in a table up to which `doctor` reports nothing."""


def checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks, each with the kind of its findings."""
    yield "old PostgreSQL", _version
    yield "isolation level", _isolation
    yield "encoding", _encoding
    yield "durability", _durability
    yield "locked table", locked_tables
    yield "old snapshot", _snapshots
    yield "dead rows", _dead_rows
    yield "autovacuum", _naptime


def _version(connection: Connection) -> Iterator[str]:
    if int(_setting(connection, "server_version_num")) < OLDEST:
        yield f"PostgreSQL {_setting(connection, 'server_version')} is too old: qstore needs 14 or newer"


def _isolation(connection: Connection) -> Iterator[str]:
    level = _setting(connection, "default_transaction_isolation")
    if level != "read committed":
        yield (
            f"transactions are {level} by default, so concurrent workers get serialization failures (StoreBusy) and"
            " must retry; set default_transaction_isolation to 'read committed'"
        )


def _encoding(connection: Connection) -> Iterator[str]:
    encoding = _setting(connection, "server_encoding")
    if encoding != "UTF8":
        yield (
            f"the encoding of the database is {encoding}, which cannot store all text; create a database with ENCODING"
            " 'UTF8'"
        )


def _durability(connection: Connection) -> Iterator[str]:
    for setting in ("fsync", "full_page_writes", "synchronous_commit"):
        if _setting(connection, setting) == "off":
            yield f"the setting {setting} is off: if the server's machine crashes, committed transactions can be lost"


def locked_tables(connection: Connection) -> Iterator[str]:
    """Find transactions that have locked a table of a store, so that others cannot even read it."""
    rows = connection.exec_driver_sql(
        "SELECT pid, coalesce(application_name, ''), state, date_part('epoch', clock_timestamp() - xact_start),"
        " min(relname) FROM pg_locks JOIN pg_stat_activity USING (pid) JOIN pg_class AS c ON c.oid = relation"
        " WHERE granted AND mode = 'AccessExclusiveLock' AND datname = current_database()"
        " AND relname ~ '(transport|localkv|localqueue)_' GROUP BY 1, 2, 3, 4"
    ).all()
    for pid, name, state, age, table in rows:
        if age > LOCKED:
            yield (
                f"a transaction of process {pid}{f' ({name})' if name else ''} has locked the table {table} for"
                f" {format_duration(float(age))} ({state}), so calls fail after 5 seconds; end the transaction, for"
                f" example with SELECT pg_terminate_backend({pid})"
            )


def _snapshots(connection: Connection) -> Iterator[str]:
    rows = connection.exec_driver_sql(
        "SELECT pid, coalesce(application_name, ''), state, date_part('epoch', clock_timestamp() - xact_start)"
        " FROM pg_stat_activity WHERE coalesce(backend_xmin, backend_xid) IS NOT NULL AND datname = current_database()"
        f" AND clock_timestamp() - xact_start > interval '{LONG} seconds'"
    ).all()
    for pid, name, state, age in rows:
        yield (
            f"a transaction of process {pid}{f' ({name})' if name else ''} has been open for"
            f" {format_duration(float(age))} ({state}), so PostgreSQL cannot remove dead rows, which slow down claims,"
            " and workers do not get the rows that it has locked; end the transaction, for example with SELECT"
            f" pg_terminate_backend({pid})"
        )


def _dead_rows(connection: Connection) -> Iterator[str]:
    rows = connection.execute(
        text(
            "SELECT relname, n_live_tup, n_dead_tup FROM pg_stat_user_tables"
            " WHERE n_dead_tup > greatest(2 * n_live_tup, :many)"
        ),
        {"many": MANY_DEAD},
    ).all()
    for table, live, dead in rows:
        yield (
            f"the table {table} has {dead:,} dead rows and {live:,} live ones: autovacuum is too slow, or an old"
            f" transaction prevents it; run VACUUM {table}"
        )


def _naptime(connection: Connection) -> Iterator[str]:
    naptime = int(
        connection.exec_driver_sql("SELECT setting FROM pg_settings WHERE name = 'autovacuum_naptime'").scalar_one()
    )
    if naptime > NAPTIME:
        yield (
            f"autovacuum looks for dead rows only every {format_duration(naptime)}, and until then they slow down"
            f" claims; set autovacuum_naptime to {NAPTIME} s or less"
        )


def _setting(connection: Connection, name: str) -> str:
    return str(connection.execute(text("SELECT current_setting(:name)"), {"name": name}).scalar_one())
