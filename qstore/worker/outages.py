"""Decides whether the error of a task or handler is an outage of the queue's database.

An outage passes by itself, and is no fault of the application. So it is retried, and starts no undo and no fallback.
"""

import traceback
from collections.abc import Callable, Iterator
from functools import partial

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from qstore.backends.binds import same_database
from qstore.backends.database.error_kinds import (
    ERRORS,
    engine_of_store_error,
    is_busy,
    is_disconnect,
    is_kind_of_outage,
    is_of_attached_file,
    is_of_driver,
    is_refused_as_read_only,
    is_server_conflict,
)
from qstore.backends.database.errors import is_read_only
from qstore.errors import BackendUnsupported, StoreBusy, StoreFull
from qstore.worker.outcomes import ErrorClasses, Reject, Retry


def may_retry(error: BaseException, retry_on: ErrorClasses, engine: Engine, *, has_steps: bool) -> bool:
    """Whether an error of a task or handler allows another attempt. `engine` has the queue.

    Without steps, a retry repeats all effects outside the database. So there, `retry_on=()` allows only the transient
    errors, and an error that was raised `from` an outage must be listed.
    """
    if retry_on == () and not has_steps:
        return is_retried(error, retry_on)
    return is_retried(error, retry_on, partial(is_outage, engine=engine, follows_causes=has_steps))


def is_outage(error: BaseException, engine: Engine, *, follows_causes: bool) -> bool:
    """Whether an error is an outage of the database of `engine`, which has the queue.

    A transient error counts unless it is known to come from another database. Any other error must be known to come
    from this database. `follows_causes`: whether an error also counts that was raised `from` an outage.
    """
    if is_transient(error) and not _is_of_other_database(error, engine):
        return True
    candidates = _with_causes(error) if follows_causes else [error]
    return any(_is_known_outage(candidate, engine) for candidate in candidates)


def is_retried(
    error: BaseException, retry_on: ErrorClasses, is_exempt: Callable[[BaseException], bool] | None = None
) -> bool:
    """Whether an error allows another attempt. In a group, each error must allow it.

    `is_exempt` accepts further errors that `retry_on` need not list.
    """
    if isinstance(error, retry_on):
        return True
    if is_exempt is not None and is_exempt(error):
        return True
    if isinstance(error, BaseExceptionGroup):
        return all(is_retried(member, retry_on, is_exempt) for member in error.exceptions)
    return isinstance(error, (Retry, TimeoutError)) or is_transient(error)


def is_transient(error: BaseException) -> bool:
    """Whether an error is retried from whichever database it comes: a conflict, a lost connection, or a busy store."""
    if isinstance(error, (StoreBusy, StoreFull)):
        return True
    return is_conflict(error) or is_disconnect(error)


def is_conflict(error: BaseException) -> bool:
    """Whether a transaction failed only because of another one, so that it can be repeated at once.

    StoreBusy also stands for other causes, such as a connection that the server has ended.
    """
    cause: BaseException | None = error
    if isinstance(error, StoreBusy):
        cause = error.__cause__
        comes_from_database = isinstance(cause, ERRORS) or is_of_driver(cause)
        if not comes_from_database:
            return True
    if cause is None:
        return False
    if is_server_conflict(cause):
        return True
    driver_error = getattr(cause, "orig", None) or cause
    return is_busy(driver_error)


def is_unavailable(error: Exception) -> bool:
    """Whether the cause of an error is a lock or the connection, and not the statement.

    This is for the activity store's own errors. Unlike `is_transient`, it accepts each OSError, and no full disk.
    """
    return isinstance(error, (StoreBusy, OSError)) or getattr(error, "connection_invalidated", False)


def _is_known_outage(error: BaseException, engine: Engine) -> bool:
    """Whether an error has one of the kinds of an outage, and is known to come from the database of `engine`."""
    raised = _untranslated(error)
    if not isinstance(error, (StoreBusy, StoreFull)) and not is_kind_of_outage(raised):
        return False
    if is_of_attached_file(raised):
        return False
    source = _source_of(raised) or _source_of(error)
    if source is None or not _has_database_of(source.engine, engine):
        return False
    if not is_refused_as_read_only(raised):
        return True
    # The application can have a second engine for reading, with the same URL. Stores expect a writable one.
    is_of_store = isinstance(error, BackendUnsupported)
    expects_writes = is_of_store or source.engine.dialect is engine.dialect
    return expects_writes and not is_meant_for_reading(source)


def is_meant_for_reading(source: Connection | Engine) -> bool:
    """Whether the application has made a connection, an engine or a store read-only."""
    return bool(source.get_execution_options().get("postgresql_readonly")) or is_read_only(source.engine)


def _untranslated(error: BaseException) -> BaseException:
    """Return the error of SQLAlchemy or of the driver from which qstore has made its own error."""
    if isinstance(error, (StoreBusy, StoreFull, BackendUnsupported)):
        return error.__cause__ or error
    return error


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, the errors from which it was raised, and the members of the groups among them.

    This stops at a `Reject`, which is the application's decision. It also leaves out the cause of SQLAlchemy's error,
    which is the same error without the statement.
    """
    seen = set[int]()
    left = [error]
    while left:
        current = left.pop()
        if isinstance(current, Reject) or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        if current.__cause__ is not None and not isinstance(current, DBAPIError):
            left.append(current.__cause__)
        if isinstance(current, BaseExceptionGroup):
            left += current.exceptions


def _source_of(error: BaseException) -> Connection | Engine | None:
    """Return the connection or engine on which a statement has failed, or None if that is unknown."""
    passed = _passed_by(error)
    return passed[-1] if passed else engine_of_store_error(error)


def _has_database_of(one: Engine, other: Engine) -> bool:
    """Whether two engines are known to use one database. With a `creator`, the URL does not name the database."""
    is_copy = one.dialect is other.dialect
    return is_copy or (bool(one.url.database) and same_database(one, other))


def _is_of_other_database(error: BaseException, engine: Engine) -> bool:
    """Whether an error has passed connections or engines, and all of them have another address than `engine`."""
    urls = [source.engine.url for source in _passed_by(error)]
    addresses = [(url.host, url.port, url.database) for url in urls]
    return bool(addresses) and (engine.url.host, engine.url.port, engine.url.database) not in addresses


def _passed_by(error: BaseException) -> list[Connection | Engine]:
    """Return the connections and engines in a traceback, the innermost last. SQLAlchemy's errors name no engine."""
    owners = [frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__)]
    return [owner for owner in owners if isinstance(owner, (Connection, Engine))]
