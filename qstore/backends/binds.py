"""The objects by which a caller specifies the database: an engine, a connection or a session."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import ClauseElement, Connection, Engine, delete, table
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore.backends.database.errors import translating_errors
from qstore.backends.postgresql.engine import connected
from qstore.errors import InvalidType

CallerTransaction = Connection | Session | scoped_session[Any]
"""With one of these, qstore joins the caller's transaction."""

Bind = Engine | sessionmaker[Any] | CallerTransaction
"""With an Engine or a sessionmaker, qstore uses its own transactions."""

WRITE = delete(table("qstore"))
"""A session that sends reads to a replica chooses the engine by the statement."""


def without_sessionmaker(bind: Bind, write: ClauseElement = WRITE) -> Engine | CallerTransaction:
    """Return the engine on which the sessions of a sessionmaker run this statement, and any other bind unchanged."""
    if not isinstance(bind, sessionmaker):
        return bind
    with bind() as session:
        found: Engine | Connection = session.get_bind(clause=write)
        return found


def engine_of(bind: Bind) -> Engine:
    """Return the engine of a bind."""
    bind = without_sessionmaker(bind)
    if isinstance(bind, Engine):
        return bind
    if isinstance(bind, Connection):
        return bind.engine
    if isinstance(bind, (Session, scoped_session)):
        with translating_errors("the caller's database"):
            return bind.connection().engine
    raise InvalidType.of("bind", bind, "a SQLAlchemy Engine, Connection or Session")


@contextmanager
def reading(bind: Bind) -> Iterator[Connection]:
    """Return a connection for reading. One that was opened from an engine is closed afterwards."""
    bind = without_sessionmaker(bind)
    if isinstance(bind, Engine):
        with connected(bind) as connection:
            yield connection
    else:
        yield bind if isinstance(bind, Connection) else bind.connection()


def same_database(one: Engine, other: Engine) -> bool:
    """Whether two engines use the same file, or the same database of a server."""
    return one is other or _place(one) == _place(other)


def _place(engine: Engine) -> tuple[object, ...]:
    url = engine.url
    if url.get_backend_name() == "sqlite":
        return (os.path.realpath(url.database),) if url.database else (engine,)  # each engine has its own memory
    return url.host, url.port or 5432, url.database
