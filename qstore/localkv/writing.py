"""Runs each write in the format that the store has at that moment: `localkv.v1`, or `localkv.v2` with its versions.

A statement of the other format changes nothing. So a write assumes the format that the previous write has found, and
needs no query first. The column `version` decides, and not the marker: a native store can lack the marker after
`create_all`, and a caller's snapshot on PostgreSQL can show an old one.
"""

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from sqlalchemy import Engine, Pool

from qstore.backends.database.errors import display_name
from qstore.backends.database.transaction import Transaction
from qstore.errors import FormatError
from qstore.formats import LOCALKV, LOCALKV_V2
from qstore.formats.naming import Names
from qstore.localkv.interface import LocalKvOperations, OtherFormat
from qstore.localkv.tokens import read_token

MIGRATION = (
    'Run `qstore migrate upgrade PLACE --to localkv.v2`, or call qstore.migrate.upgrade(engine, to="localkv.v2").'
    ' If your application\'s revisions have created the store, pass formats=["localkv.v2"] to mount(), and run'
    " `alembic revision --autogenerate` and `alembic upgrade head`"
)

_versioned: dict[Names, WeakSet[Pool]] = {}
"""For each store, the databases in which it had versions at its last write. The copies of an engine share its pool."""


def write[R](
    tx: Transaction, engine: Engine, operations: LocalKvOperations, operation: Callable[..., R], *args: Any
) -> R:
    """Run an operation that takes `is_v2`. If it finds the other format, run it again."""
    is_v2 = engine.pool in _versioned.get(tx.context.names, ()) if _versioned else False
    try:
        return operation(tx, is_v2, *args)
    except Exception as error:
        if not (isinstance(error, OtherFormat) or operations.is_of_other_format(error, is_v2)):
            raise
        _remember(tx, engine, is_v2=not is_v2)
        if is_v2 and engine.name == "postgresql" and not tx.is_own:  # the error has aborted the caller's transaction
            raise _changed_error(engine, LOCALKV.marker) from error
    try:
        return operation(tx, not is_v2, *args)
    except OtherFormat:
        raise _changed_error(engine, LOCALKV_V2.marker) from None


def write_if_version(
    tx: Transaction,
    engine: Engine,
    operations: LocalKvOperations,
    operation: Callable[..., bool],
    token: str,
    key: str,
    *args: Any,
) -> bool:
    """Run an operation that takes the version and the expiry in a token. FormatError if the store has no versions."""

    def attempt(tx: Transaction, is_v2: bool) -> bool:
        if is_v2:
            return operation(tx, key, *args, *read_token(token, key))
        if operations.has_versions(tx):
            raise OtherFormat
        raise FormatError(
            f"if_version needs the format localkv.v2, which has a version for each key. {MIGRATION}",
            found=LOCALKV.marker,
            supported=LOCALKV_V2.marker,
            target=display_name(engine),
        )

    return write(tx, engine, operations, attempt)


def _remember(tx: Transaction, engine: Engine, *, is_v2: bool) -> None:
    known = _versioned.setdefault(tx.context.names, WeakSet())
    (known.add if is_v2 else known.discard)(engine.pool)


def _changed_error(engine: Engine, found: str) -> FormatError:
    return FormatError(
        "a migration has changed the format of the store. Nothing was changed: repeat the call. If it is part of your"
        " own transaction, roll back and repeat the whole transaction",
        found=found,
        supported=f"{LOCALKV.marker} or {LOCALKV_V2.marker}",
        target=display_name(engine),
    )
