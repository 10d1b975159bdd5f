"""Statements with which a database raises an error of a given kind."""

from contextlib import contextmanager

CODES = {
    "read-only": ("25006", 1290),
    "full disk": ("53100", 1114),
    "lock timeout": ("55P03", 1205),
    "deadlock": ("40P01", 1213),
    "no memory": ("53200", 1041),
    "cancelled": ("57014", 3024),
}
"""The code of each error on PostgreSQL and on MySQL."""


def failing_statement(dialect, kind):
    """Return a statement that makes a server raise one of `CODES`."""
    state, number = CODES[kind]
    if dialect == "postgresql":
        return f"DO $$ BEGIN RAISE 'failed' USING ERRCODE = '{state}'; END $$"
    return f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}, MESSAGE_TEXT = 'failed'"


@contextmanager
def pragma(connection, name, value):
    driver = connection.connection.driver_connection
    (before,) = driver.execute(f"PRAGMA {name}").fetchone()
    driver.execute(f"PRAGMA {name} = {value}")
    try:
        yield
    finally:
        driver.execute(f"PRAGMA {name} = {before}")


def fail(connection, kind):
    """Let a statement of the application fail with an error of the driver."""
    if connection.dialect.name != "sqlite":
        connection.exec_driver_sql(failing_statement(connection.dialect.name, kind))
    with pragma(connection, *{"read-only": ("query_only", 1), "full disk": ("max_page_count", 1)}[kind]):
        connection.exec_driver_sql("CREATE TABLE filler AS SELECT zeroblob(1000000)")
