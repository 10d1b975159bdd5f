"""Runs the statements of a transfer on a store."""

from typing import Any

from sqlalchemy import Connection, CursorResult, text

from qstore.discovery import StoreLocation


def run(location: StoreLocation, statement: str, parameters: Any = None, **options: Any) -> CursorResult[Any]:
    """Execute a statement. `{messages}` in it is replaced by the full name of that table."""
    with location.reading() as connection:
        return connection.execute(text(location.names.render(statement)), parameters, execution_options=options)


def read_any_text(connection: Connection) -> Any:
    """Let a SQLite connection read text that is not UTF-8, with lone surrogates. Returns the driver's connection."""
    driver: Any = connection.connection.driver_connection
    driver.text_factory = lambda stored: stored.decode(errors="surrogateescape")
    return driver
