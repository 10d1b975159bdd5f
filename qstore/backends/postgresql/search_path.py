"""Finds stores that the search_path of PGOPTIONS hides. Releases up to 0.1.0 ignored this variable."""

from __future__ import annotations

import re
from typing import Any

from sqlalchemy import URL, Engine, event

from qstore.backends.postgresql.parameters import inherited_options
from qstore.common.passwords import without_passwords
from qstore.errors import FormatError
from qstore.formats import FORMATS
from qstore.formats.format import DEAD_LETTERS
from qstore.formats.naming import SERVER

_WITH_DATA = "|".join(f"{store}_({fmt.tables[-1]}|{DEAD_LETTERS})" for store, fmt in FORMATS.items())

# Tables that the session does not see, in the schemas that it would search without PGOPTIONS.
_HIDDEN = f"""
SELECT nspname::text, relname::text, c.oid::regclass::text, to_regclass(quote_ident(relname)) IS NOT NULL
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND (relname ~ '({_WITH_DATA})$' OR relname = '{SERVER.version_table}')
AND NOT pg_table_is_visible(c.oid) AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
AND (nspname IN ('public', session_user) OR EXISTS (
    SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting
    WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
    AND starts_with(setting, 'search_path=') AND nspname::text = ANY(regexp_split_to_array(setting, '[=", ]+'))
))
ORDER BY 1, 2 DESC
"""  # noqa: S608  the names are those of the formats


def refuse_hidden_stores(engine: Engine, url: URL) -> None:
    """Let the first connection raise a FormatError if the `search_path` in PGOPTIONS hides a store.

    A hidden store counts only if it has rows, or if the chosen schema has no table of the same name.
    """
    if not re.search("search[_-]path", inherited_options(url), re.IGNORECASE):
        return
    is_checked = False

    @event.listens_for(engine, "connect")
    def check(connection: Any, _record: object) -> None:
        nonlocal is_checked
        if is_checked:
            return
        if (hidden := _find_hidden(connection)) is not None:
            connection.close()
            schema, table = hidden
            raise FormatError(
                f"PGOPTIONS sets a search_path that hides the store in the schema {schema}, which earlier releases"
                f" used. Choose in the URL: add options=-csearch_path%3D{schema} to go on with this store, or the same"
                " with the other schema. `qstore copy` moves the data between two such URLs",
                found=f"the table {table}",
                supported="a store in the search_path",
                target=without_passwords(url),
            )
        is_checked = True


def _find_hidden(connection: Any) -> tuple[str, str] | None:
    """Return the schema and the full name of a store's table that the `search_path` hides, or None."""
    cursor = connection.cursor()
    try:
        cursor.execute(_HIDDEN)
        for schema, name, table, has_counterpart in cursor.fetchall():
            if not has_counterpart:
                return schema, table
            if name != SERVER.version_table:
                cursor.execute(f"SELECT 1 FROM {table} LIMIT 1")  # noqa: S608  the server has quoted the name
                if cursor.fetchall():
                    return schema, table
        return None
    finally:
        cursor.close()
        connection.rollback()
