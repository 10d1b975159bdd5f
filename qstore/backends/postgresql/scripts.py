"""Notices a script, which is several statements in one text, that has ended the transaction of its connection."""

from typing import Any

from sqlalchemy import Connection

from qstore.backends.database.error_kinds import sqlstate

_DRIVERS_WITH_SCRIPTS = ("psycopg", "psycopg2")


def has_ended_transaction(connection: Connection, error: BaseException | None) -> bool:
    """Whether the script that has just run, or failed with `error`, has left no transaction open. Runs no statement."""
    if connection.dialect.driver not in _DRIVERS_WITH_SCRIPTS or connection.invalidated or connection.closed:
        return False
    if error is not None and not sqlstate(error):  # the script was not sent, so the driver may not have sent BEGIN
        return False
    driver: Any = connection.connection.driver_connection
    return not driver.info.transaction_status  # 0 means idle


def begin_again(connection: Connection) -> None:
    """If a script has left no transaction open, let the next statement begin one. psycopg2 would send no BEGIN."""
    if connection.dialect.driver == "psycopg2" and has_ended_transaction(connection, None):
        connection.connection.rollback()
