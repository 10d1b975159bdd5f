"""Finds keys that ignore case on MySQL, as after a migration that has given all tables of a database one collation."""

from collections.abc import Iterator

from sqlalchemy import Connection, text

from qstore.formats.naming import MYSQL, Naming

_KEYS = {
    "localkv": [("kv", "key")],
    "activity": [("starts", "key"), ("signals", "name"), ("steps", "name")],
}
"""The tables and columns in which the application chooses the keys. Group ids are bytes, and have no collation."""

_COLLATION = text("""
    SELECT collation_name FROM information_schema.columns
     WHERE table_schema = coalesce(:schema, database()) AND table_name = :table AND column_name = :column
""")


def keys_ignoring_case(connection: Connection, naming: Naming, store: str) -> Iterator[str]:
    """Describe each column of keys in a store whose collation ignores case, with the statement that mends it."""
    if connection.dialect.name not in MYSQL:
        return
    exact = "utf8mb4_nopad_bin" if getattr(connection.dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    for table, column in _KEYS.get(store, ()):
        name = naming.name(store, table)
        collation = connection.scalar(_COLLATION, {"schema": naming.schema, "table": name, "column": column})
        if collation is not None and "ci" in collation.split("_"):
            quoted = naming.of(store, connection.dialect.name)[table]
            yield (
                f"{name}.{column} has the collation {collation}, so keys that differ only in case count as one; to mend"
                f" it, run: ALTER TABLE {quoted} CONVERT TO CHARACTER SET utf8mb4 COLLATE {exact}"
            )
