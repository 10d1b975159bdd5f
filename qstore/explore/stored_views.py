"""Scripts that store the SQL views in a database for other clients, and the checks for outdated views.

qstore itself never reads a stored view. Each script is plain SQL, which the database's own client can run.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import Connection, inspect, text
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import MYSQL_INVALID_VIEW, MYSQL_TABLE_DENIED, is_missing_table, mysql_code
from qstore.backends.database.errors import BUSY_TIMEOUT
from qstore.discovery import StoreLocation
from qstore.explore.sql_views import NAMES
from qstore.formats.naming import MYSQL

_HEADER = """\
-- The SQL views of qstore. Before you remove a queue or downgrade a store, run the script of `qstore views --drop`.
-- After you have added a queue or upgraded a store, print this script again, and run it."""

_ABOUT_JIT = (
    "-- Compiling a query of these views can take far longer than running it: ALTER ROLE your_reader SET jit = off"
)

_HEADER_OF_DROP = "-- Removes the SQL views of qstore. The stores stay as they are."

_ROWS = {
    "qstore_messages_view": "a message of a transport or an ordered queue",
    "qstore_groups_view": "a group of a transport or an ordered queue",
    "qstore_queue_view": "a message of a localqueue or an unordered queue",
    "qstore_dead_messages_view": "a dead letter of a transport or an ordered queue",
    "qstore_dead_queue_view": "a dead letter of a localqueue or an unordered queue",
    "qstore_keys_view": "a key of a localkv, which can have expired",
    "qstore_attempts_view": "a recorded attempt to handle a message or to run a call",
    "qstore_totals_view": "the counts and durations of one task or kind of message in one queue and minute",
    "qstore_workers_view": "a worker that runs or has run recently",
    "qstore_pauses_view": "a paused queue",
    "qstore_paused_tasks_view": "a paused task",
    "qstore_calls_view": "a call of a task that is queued, running or dead, or whose end is still recorded",
    "qstore_steps_view": "a step, sleep or wait of an unfinished or dead call",
    "qstore_schedules_view": "a schedule that was made at run time",
}
"""The meaning of one row, for each view."""

_STORED_COLUMNS = text("""
    SELECT attname, CASE WHEN attcollation <> 0 THEN CAST(CAST(attcollation AS regcollation) AS text) END
    FROM pg_attribute WHERE attrelid = to_regclass(:view) ORDER BY attnum
""")

_RUN_AS_INVOKER = text("""
    SELECT table_name FROM information_schema.views
     WHERE table_schema = coalesce(:schema, database()) AND security_type = 'INVOKER'
""")

_RESTORE_OPTIONS = "DO $$ BEGIN EXECUTE current_setting('qstore.view_options'); END $$"

_COLLATION_OF_LITERALS = "SET NAMES utf8mb4 COLLATE utf8mb4_bin"
"""On MySQL, the literals of a stored view keep this collation. Any other would conflict with that of some client."""

_AS_WRITTEN = {"no_parameters": True}
"""The execution options with which a driver leaves the percent signs of a statement alone."""


def create_script(connection: Connection, definitions: Mapping[str, str], schema: str | None) -> str:
    """Return a script that stores these views, and removes qstore's other views, whose stores are gone."""
    statements = [_drop(connection, name, schema) for name in NAMES if name not in definitions]
    for name, query in definitions.items():
        *before, create = _replace(connection, name, query, schema)
        statements += [*before, f"\n-- One row is {_ROWS[name]}.\n{create}"]
    if connection.dialect.name != "postgresql":
        return _script(connection, _HEADER, statements)
    save_options = _save_options([_qualified(connection, name, schema) for name in definitions])
    return _script(connection, f"{_HEADER}\n{_ABOUT_JIT}", [save_options, *statements, _RESTORE_OPTIONS])


def drop_script(connection: Connection, schema: str | None) -> str:
    """Return a script that removes all views of qstore."""
    return _script(connection, _HEADER_OF_DROP, [_drop(connection, name, schema) for name in NAMES])


def broken_views(connection: Connection, schema: str | None) -> Iterator[str]:
    """Yield the names of the stored views that need a table which is gone. PostgreSQL cannot have such views."""
    if connection.dialect.name == "postgresql":
        return
    stored = inspect(connection).get_view_names(schema)
    # The schema keeps a temporary view or a WITH clause from hiding the stored view.
    schema = schema or connection.dialect.default_schema_name
    for name in NAMES:
        if name in stored and _lacks_table(connection, _qualified(connection, name, schema)):
            yield name


def missing_queues(
    connection: Connection, queues: Sequence[StoreLocation], with_calls: Sequence[StoreLocation], schema: str | None
) -> list[str]:
    """Return the names of the queues whose messages or calls a stored view lacks. `with_calls`: the queues of tasks."""
    expected = {
        "qstore_queue_view": [queue for queue in queues if not queue.kind.has_groups],
        "qstore_messages_view": [queue for queue in queues if queue.kind.has_groups],
        "qstore_calls_view": [queue for queue in queues if queue in with_calls],
    }
    missing = set()
    for view in expected.keys() & inspect(connection).get_view_names(schema):
        words = _words_in(connection, view, schema or connection.dialect.default_schema_name)
        for queue in expected[view]:
            if words is not None and queue.naming.name(queue.store, "messages").lower() not in words:
                missing.add(queue.name)
    return sorted(missing)


def _words_in(connection: Connection, view: str, schema: str | None) -> set[str] | None:
    """Return the words in the definition of a stored view. None if the user may not read it."""
    try:
        definition = inspect(connection).get_view_definition(view, schema)
    except DBAPIError as error:
        if mysql_code(error) == MYSQL_TABLE_DENIED:
            return None
        raise
    return set(re.findall(r"\w+", definition.lower()))


def _lacks_table(connection: Connection, view: str) -> bool:
    try:
        connection.exec_driver_sql(f"SELECT 1 FROM {view} LIMIT 0").all()
    except DBAPIError as error:
        if is_missing_table(error) or mysql_code(error) == MYSQL_INVALID_VIEW:
            return True
        raise
    return False


def _replace(connection: Connection, name: str, query: str, schema: str | None) -> list[str]:
    """Return the statements that store a view. The last one creates it."""
    view = _qualified(connection, name, schema)
    if connection.dialect.name == "sqlite":  # it cannot replace a view, but has no grants, and keeps dependents
        return [_drop(connection, name, schema), f"CREATE VIEW {view} AS {query}"]
    if connection.dialect.name in MYSQL:
        runs_as_invoker = name in connection.scalars(_RUN_AS_INVOKER, {"schema": schema}).all()
        security = "SQL SECURITY INVOKER " if runs_as_invoker else ""
        return [f"CREATE OR REPLACE {security}VIEW {view} AS {query}"]
    return _replace_on_postgresql(connection, view, query)


def _save_options(views: Sequence[str]) -> str:
    """Return the statement that notes options such as `security_invoker`, which PostgreSQL resets in a replaced view.

    It reads them when the script runs, because the user can set them after printing it.
    """
    oids = ", ".join(f"to_regclass('{view}')" for view in views)
    alter = "'ALTER VIEW ' || CAST(oid AS regclass) || ' SET (' || array_to_string(reloptions, ', ') || ')'"
    statements = f"SELECT coalesce(string_agg({alter}, '; '), '') FROM pg_class WHERE oid IN ({oids})"
    return f"DO $$ BEGIN PERFORM set_config('qstore.view_options', ({statements}), true); END $$"


def _replace_on_postgresql(connection: Connection, view: str, query: str) -> list[str]:
    """Return the statements that store a view, and keep its grants and the views that depend on it.

    PostgreSQL replaces a view only if its columns keep their positions and collations. But the first named queue adds
    the column `queue` in front, and the first ordered queue changes the collation of `group`. So the query is adapted
    to the columns of the stored view.
    """
    stored = {name: collation for name, collation in connection.execute(_STORED_COLUMNS, {"view": view})}  # noqa: C416  mypy refuses rows in `dict`
    if not stored:
        return [f"CREATE OR REPLACE VIEW {view} AS {query}"]
    no_rows = connection.exec_driver_sql(f"SELECT * FROM ({query}) AS v LIMIT 0", execution_options=_AS_WRITTEN)
    wanted = list(no_rows.keys())
    no_rows.close()
    if not stored.keys() <= set(wanted):  # only a new view can lack a column
        return [f"DROP VIEW IF EXISTS {view}", f"CREATE VIEW {view} AS {query}"]
    kept = [_with_collation(name, collation) for name, collation in stored.items()]
    added = [f'"{name}"' for name in wanted if name not in stored]
    return [f"CREATE OR REPLACE VIEW {view} AS SELECT {', '.join(kept + added)} FROM ({query}) AS v"]


def _with_collation(column: str, collation: str | None) -> str:
    return f'"{column}"' if collation is None else f'"{column}" COLLATE {collation} AS "{column}"'


def _drop(connection: Connection, name: str, schema: str | None) -> str:
    return f"DROP VIEW IF EXISTS {_qualified(connection, name, schema)}"


def _qualified(connection: Connection, name: str, schema: str | None) -> str:
    if schema is None:
        return name
    return f"{connection.dialect.identifier_preparer.quote_identifier(schema)}.{name}"


def _script(connection: Connection, header: str, statements: Sequence[str]) -> str:
    """Join statements to a script. Where the database allows it, the script changes all views or none."""
    if connection.dialect.name == "sqlite":
        wait_for_lock = f"PRAGMA busy_timeout = {BUSY_TIMEOUT * 1000:.0f}"
        statements = [wait_for_lock, "BEGIN IMMEDIATE", *statements, "COMMIT"]
    elif connection.dialect.name in MYSQL:
        statements = [_COLLATION_OF_LITERALS, *statements]
    else:
        without_notices = "SET LOCAL client_min_messages = warning"  # about each view that does not exist
        statements = ["BEGIN", without_notices, *statements, "COMMIT"]
    return "\n".join([header, *(f"{statement};" for statement in statements)])
