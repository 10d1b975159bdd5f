"""Give the prefix to the tables that the first release created on PostgreSQL without `naming=`."""

from sqlalchemy import Connection, inspect, text

from qstore.backends.database.inspection import find_earlier_naming, inspect_store
from qstore.formats import ALL_FORMATS, REVISIONS, later_tables
from qstore.formats.naming import NATIVE, SERVER

_INDEXES_AND_SEQUENCES = text("""
    SELECT c.relname, CAST(CAST(c.oid AS regclass) AS text) FROM pg_class AS c
     WHERE c.oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = CAST(:name AS regclass))
        OR c.relkind = 'S' AND c.oid IN (SELECT objid FROM pg_depend WHERE refobjid = CAST(:name AS regclass))
""")


def add_prefix(connection: Connection, store: str) -> None:
    """Rename the tables of a store with their indexes and sequences, if they have no prefix."""
    if find_earlier_naming(connection, SERVER, store) != NATIVE or inspect_store(connection, SERVER, store).exists:
        return
    quote = connection.dialect.identifier_preparer.quote
    fmt = ALL_FORMATS[store]
    tables = {*fmt.tables, *fmt.schemas["postgresql"].extra_columns, *later_tables(REVISIONS[store])}
    for table in sorted(tables.intersection(inspect(connection).get_table_names())):
        for name, full_name in (*connection.execute(_INDEXES_AND_SEQUENCES, {"name": table}), (table, table)):
            connection.exec_driver_sql(f"ALTER TABLE {full_name} RENAME TO {quote(SERVER.name(store, name))}")
