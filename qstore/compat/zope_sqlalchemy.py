"""The private and undocumented names of zope.sqlalchemy.

Without them, a write could silently stay uncommitted, so there is no fallback.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any
from weakref import ref

from sqlalchemy.orm import Session

from qstore.compat.missing import missing_name_error

PACKAGE = "zope.sqlalchemy"
MODULE = "zope.sqlalchemy.datamanager"


def joined_sessions() -> list[ref[Session]]:
    """Return weak references to the sessions that have joined a transaction manager.

    There is no public way to list them, and a listener would change all sessions when qstore is imported.
    """
    try:
        references: list[ref[Session]] = sys.modules[MODULE]._SESSION_STATE.keyrefs()
    except AttributeError as error:
        raise missing_name_error(PACKAGE, "_SESSION_STATE", "a write on a connection", "pass the session") from error
    return references


def rejoin(resources: Iterable[Any], session: Session) -> None:
    """Point the data manager of a session, which is among the resources, at the session's current transaction.

    zope.sqlalchemy joins a session once for each of the manager's transactions, and has no public way to do so again.
    """
    for resource in resources:
        if type(resource).__module__ == MODULE:
            _check_data_manager(resource)
        if getattr(resource, "session", None) is session:
            resource.tx = session.get_transaction()


def _check_data_manager(data_manager: object) -> None:
    for name in ("session", "tx"):
        if not hasattr(data_manager, name):
            raise missing_name_error(PACKAGE, f"SessionDataManager.{name}", "atomic tasks", "use atomic=False")
