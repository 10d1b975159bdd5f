"""The private names of Flask-SQLAlchemy."""

from __future__ import annotations

import sys
from typing import Any

from sqlalchemy.orm import Session

from qstore.compat.missing import missing_name_error


def extension_of(session: Session) -> Any:
    """Return the `SQLAlchemy` object that has made a session. None if the session is not one of Flask-SQLAlchemy.

    A session has no public way to it, and a test need not have an application context. Without `_db`, a task could
    commit outside of the test's transaction, so this raises an error.
    """
    extension = getattr(session, "_db", None)
    module = sys.modules.get("flask_sqlalchemy.session")
    is_of_flask = module is not None and isinstance(session, module.Session)
    if extension is None and is_of_flask:
        raise missing_name_error("Flask-SQLAlchemy", "Session._db", "`tasks.drain`", "drain a worker")
    return extension
