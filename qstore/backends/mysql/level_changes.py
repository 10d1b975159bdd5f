"""Returns a connection to its pool if a change of its isolation level is interrupted.

With `execution_options(isolation_level=…)`, SQLAlchemy sends statements after each checkout and before each checkin.
It does not expect them to be cancelled. The connection then stays checked out: in the first case until the garbage
collector finds it, and in the second case forever. No event surrounds these statements, so this module uses private
names.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

Options = Mapping[str, Any]


def guard_level_changes(dialect: Any) -> None:
    """Guard the connections of all engines that share a dialect. A second call changes nothing."""
    set_level = dialect._set_connection_characteristics
    if not isinstance(set_level, partial):
        dialect._set_connection_characteristics = partial(_set_or_discard, set_level)


def _set_or_discard(set_level: Callable[[Connection, Options], None], connection: Any, options: Options) -> None:
    try:
        set_level(connection, options)
    except SQLAlchemyError:  # SQLAlchemy has refused the change, and the caller's transaction goes on
        raise
    except BaseException:
        connection.invalidate()
        raise
    entry = connection.connection._connection_record
    reset_level = entry.finalize_callback.pop()
    entry.finalize_callback.append(partial(_reset_or_discard, reset_level, entry))


def _reset_or_discard(reset_level: Callable[[Any], None], entry: Any, connection: Any) -> None:
    try:
        reset_level(connection)
    except Exception as error:  # noqa: BLE001  the work on the connection is done, so its user must get no error
        entry.invalidate(error)
    except BaseException as error:
        entry._checkin_failed(error, _fairy_was_created=False)
        raise
