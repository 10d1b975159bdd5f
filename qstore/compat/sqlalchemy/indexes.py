"""The condition that `Index.ddl_if` has set. SQLAlchemy has no public way to read it."""

from typing import Any

from sqlalchemy import Connection, Index
from sqlalchemy.schema import CreateIndex


def is_wanted_on(index: Index, connection: Connection) -> bool:
    """Whether `create_all` would create an index on a connection."""
    statement: Any = CreateIndex(index)
    return bool(statement._should_execute(index, connection))
