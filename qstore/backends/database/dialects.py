"""The main difference between the databases that the stores support."""

from __future__ import annotations

from sqlalchemy.engine import Dialect

from qstore.errors import BackendUnsupported

_HAS_ONE_WRITER = {"sqlite": True, "postgresql": False}


def has_one_writer(dialect: Dialect) -> bool:
    """Whether the database has a single write lock, as SQLite does. The stores then use the clock of this machine.

    Otherwise writers lock rows, and the stores use the clock of the server. BackendUnsupported if qstore does not
    support the dialect.
    """
    try:
        return _HAS_ONE_WRITER[dialect.name]
    except KeyError:
        raise BackendUnsupported(
            f"qstore does not support {dialect.name}. This version supports {' and '.join(sorted(_HAS_ONE_WRITER))}"
        ) from None
