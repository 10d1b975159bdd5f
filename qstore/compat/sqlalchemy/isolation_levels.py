"""Guards the connections of a pool while SQLAlchemy sets and resets their isolation level."""

import inspect
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

import sqlalchemy
from sqlalchemy.exc import SQLAlchemyError

from qstore.compat.sqlalchemy.pools import EngineOnOtherPool
from qstore.errors import BackendUnsupported


def guard_level_changes(dialect: Any) -> None:
    """Return a connection to its pool if a change of its isolation level is interrupted.

    This guards the connections of all engines that share a dialect. A second call changes nothing.

    With `execution_options(isolation_level=…)`, SQLAlchemy sends statements after each checkout and before each
    checkin. It does not expect them to be cancelled. The connection then stays checked out: in the first case until
    the garbage collector finds it, and in the second case forever. No event surrounds these statements.

    The guard also leaves out the changes on an engine that `keeps_level`.
    """
    set_level = dialect._set_connection_characteristics
    if not isinstance(set_level, partial):
        _check_pool_entries()
        dialect._set_connection_characteristics = partial(_set_or_discard, set_level)


def reset_on_return(connection: Any, reset: Callable[[Any], None]) -> None:
    """Call a function with the driver's connection at the next checkin, after SQLAlchemy has reset its level.

    A listener of `checkin` cannot be added while other threads use the pool.
    """
    entry = connection.connection._connection_record
    entry.finalize_callback.appendleft(partial(_reset_or_discard, reset, entry))  # the last one runs first


@cache
def _check_pool_entries() -> None:
    """Refuse to install the guard without its names, because it would break the application's own connections."""
    entry_class = sqlalchemy.pool.base._ConnectionRecord
    has_names = (
        hasattr(sqlalchemy.pool.base._ConnectionFairy, "_connection_record")
        and hasattr(entry_class, "finalize_callback")
        and "_fairy_was_created" in inspect.signature(entry_class._checkin_failed).parameters
    )
    if not has_names:
        raise BackendUnsupported(
            f"qstore does not work with SQLAlchemy {sqlalchemy.__version__}, whose pools have changed."
            " Install a newer qstore or an older SQLAlchemy"
        )


def _set_or_discard(set_level: Callable[..., None], connection: Any, options: Mapping[str, Any]) -> None:
    if isinstance(connection.engine, EngineOnOtherPool) and connection.engine.keeps_level:
        options = {name: value for name, value in options.items() if name != "isolation_level"}
        if not options:
            return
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
        if not _returns_after_errors(entry):
            entry._checkin_failed(error, _fairy_was_created=False)
        raise


def _returns_after_errors(entry: Any) -> bool:
    """Whether a failed checkin discards the connection and returns the entry to its pool, as in newer releases.

    The pool would otherwise get the entry twice, and lend it to two users.
    """
    return "invalidate" in type(entry).checkin.__code__.co_names
