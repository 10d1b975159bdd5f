"""The connections of a session, for the atomic session. `check_atomic_sessions` tries these functions first.

`SessionTransaction._connections` maps a connection and its engine to the connection, its transaction, whether the
session commits it, and whether the session closes the connection.

The public way to control the commit is to bind the session to a connection. But that takes a connection of the pool
before the handler needs one, runs the listeners of `after_commit` before the real commit, and is ignored by `binds=`
and Flask-SQLAlchemy.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import sqlalchemy
from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction

from qstore.errors import BackendUnsupported


def connections_of(transaction: SessionTransaction) -> list[Connection]:
    """Return the connections that a transaction of a session uses."""
    connections = [entry[0] for entry in transaction._connections.values()]
    return list(dict.fromkeys(connections))  # each connection also has an entry under its engine


def own_transaction(transaction: SessionTransaction, connection: Connection) -> Any:
    """Return the transaction that the session has begun on a connection. None if it is bound to the connection."""
    _, root, _, closes = transaction._connections[connection]
    return root if closes else None


def join(transaction: SessionTransaction, connection: Connection, inner: Any, *, commits: bool) -> None:
    """Let a session's transaction use a connection without closing it.

    `inner` stands for the database transaction. The session's rollback calls `inner.rollback()`. Its commit calls
    `inner.commit()` only with `commits`.
    """
    entry = (connection, inner, commits, False)
    transaction._connections[connection] = entry
    transaction._connections[connection.engine] = entry


def join_at_first_use(transaction: SessionTransaction, before_connect: Callable[[Engine], None]) -> None:
    """Call a function before a new transaction connects to an engine. It can `join` a connection instead."""
    transaction._connections = _ConnectionsWithHook(before_connect)


class _ConnectionsWithHook(dict[Any, Any]):
    """Replaces `SessionTransaction._connections`, to call a hook when the session looks up an unconnected engine."""

    def __init__(self, before_connect: Callable[[Any], None]) -> None:
        self._before_connect = before_connect

    def __contains__(self, bind: object) -> bool:
        if not super().__contains__(bind):
            self._before_connect(bind)
        return super().__contains__(bind)


def before_each_use(transaction: SessionTransaction, check: Callable[[], None]) -> None:
    """Call a function whenever the session needs a connection in a transaction, also one that it already has."""
    transaction._connections = _CheckedConnections(transaction._connections, check)


class _CheckedConnections(dict[Any, Any]):
    """Replaces `SessionTransaction._connections`, to call a function before each lookup."""

    def __init__(self, entries: dict[Any, Any], check: Callable[[], None]) -> None:
        super().__init__(entries)
        self._check = check

    def __contains__(self, bind: object) -> bool:
        self._check()
        return super().__contains__(bind)


def before_commit_of(transaction: SessionTransaction, connection: Connection, first: Callable[[], None]) -> None:
    """Call a function just before the session commits a connection. It commits its connections in any order."""
    _, inner, commits, closes = transaction._connections[connection]
    entry: Any = (connection, _LaterCommit(first, inner), commits, closes)
    transaction._connections[connection] = entry
    transaction._connections[connection.engine] = entry


class _LaterCommit:
    """Stands for a database transaction whose commit follows a function."""

    def __init__(self, first: Callable[[], None], inner: Any) -> None:
        self._first = first
        self._inner = inner

    def commit(self) -> None:
        self._first()
        self._inner.commit()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


@cache
def check_atomic_sessions() -> None:
    """Raise BackendUnsupported unless the functions for `_connections` work with this version of SQLAlchemy."""
    try:
        calls = _trial()
        problem = None if calls == EXPECTED else f"the calls {', '.join(calls)}"
    except Exception as error:  # noqa: BLE001  it is named below
        problem = repr(error)
    if problem is not None:
        raise BackendUnsupported(
            f"atomic tasks and handlers do not work with SQLAlchemy {sqlalchemy.__version__}, whose sessions have"
            f" changed: a check has found {problem}. Install a newer qstore or an older SQLAlchemy, or use atomic=False"
        )


EXPECTED = ["engine.connect", "first.commit", "second.rollback"]


def _trial() -> list[str]:
    """Use the private API on mock connections, and return the calls that they get. No listener sees this session."""
    calls: list[str] = []

    def stand_in(name: str, *methods: str, **attributes: Any) -> Any:
        """Return a mock object with these attributes, whose methods only add their names to `calls`."""
        recorders = {method: staticmethod(partial(calls.append, f"{name}.{method}")) for method in methods}
        return type(name, (), recorders | attributes)()

    def connect(_engine: object) -> Any:
        calls.append("engine.connect")
        return connection

    def rejoin(inner: object, _engine: object) -> None:
        join(session.get_transaction(), connection, inner, commits=True)

    ends = "commit", "rollback", "close"
    root = stand_in("root", *ends, is_active=False)
    first = stand_in("first", *ends, is_active=False)
    second = stand_in("second", *ends, is_active=False)
    engine = stand_in("engine", connect=connect)
    connection = stand_in("connection", "close", engine=engine, in_transaction=lambda _: False, begin=lambda _: root)
    session: Any = Session(engine)
    session.dispatch = stand_in("dispatch", __getattr__=lambda *_: _NoListeners())

    # The first transaction connects. Its commit must neither reach `root` nor close the connection.
    session.connection()
    transaction = session.get_transaction()
    if (connections_of(transaction), own_transaction(transaction, connection)) != ([connection], root):
        calls.append("other entries")
    join(transaction, connection, root, commits=False)
    session.commit()

    # The later transactions must use the same connection, and end only their inner transactions.
    for inner, end in ((first, session.commit), (second, session.rollback)):
        join_at_first_use(session.begin(), partial(rejoin, inner))
        session.connection()
        end()
    return calls


class _NoListeners(tuple[Any, ...]):
    """Stands for an event of the mock session: it is empty, and calling it does nothing."""

    __slots__ = ()

    def __call__(self, *_: object) -> None:
        pass
