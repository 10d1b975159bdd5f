"""The private and undocumented names of pyturso. Without them, qstore refuses to open a file with turso."""

from __future__ import annotations

from typing import Any

from qstore.compat.missing import missing_name_error
from qstore.errors import BackendUnsupported


def native_connection(connection: Any) -> Any:
    """Return the Rust object inside a connection. pyturso has no public way to keep a prepared statement."""
    try:
        return connection._conn
    except AttributeError as error:
        raise _error("Connection._conn") from error


def statuses(turso: Any) -> Any:
    """Return the enumeration of the results that a step of such a prepared statement can have."""
    try:
        return turso.lib.Status
    except AttributeError as error:
        raise _error("lib.Status") from error


def _error(name: str) -> BackendUnsupported:
    return missing_name_error("pyturso", name, "stores on turso", "use SQLite (sqlite:///)")
