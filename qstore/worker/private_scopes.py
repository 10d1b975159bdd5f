"""Gives each attempt, and each call of a hook, its own sessions of a scoped session.

Several of them can have the same scope at once: a Flask context that `lifespan` has opened, or the id of the request
that has sent their calls. So the key of a session in the registry also names the attempt or the call of the hook.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

from qstore.backends.zope import transaction_manager


class PrivateScopes:
    """The scopes that one attempt or hook has used in its own thread or asyncio task.

    Other scopes keep their usual keys, because they can belong to a thread or an asyncio task that runs for longer.
    """

    def __init__(self) -> None:
        self._runner: object = _runner()
        self._keys: dict[tuple[Any, object], object] = {}
        """For each registry and scope, the key of a session that `close` ends."""

    def key(self, registry: Any, scope: object) -> object:
        """Return the key that a scope has in a registry."""
        if (registry, scope) not in self._keys and _runner() == self._runner:
            self._keys[registry, scope] = self, scope
        return self._keys.get((registry, scope), scope)

    def commit(self) -> None:
        """Commit the sessions that are left in these scopes."""
        for session in self._sessions(dict.get):
            if session.in_transaction() and session.is_active and transaction_manager(session) is None:
                commit_without_expiry(session)

    def close(self) -> None:
        """Close and forget the sessions that are left in these scopes."""
        sessions, self._keys, self._runner = self._sessions(dict.pop), {}, None
        for session in sessions:
            session.close()

    def _sessions(self, get: Callable[..., Any]) -> list[Session]:
        found = (get(registry.registry, key, None) for (registry, _), key in self._keys.items())
        return [getattr(each, "sync_session", each) for each in found if each is not None]


current_scopes: ContextVar[PrivateScopes | None] = ContextVar("qstore_scopes", default=None)


def separate(registry: Any) -> None:
    """Let the registry of a scoped session use the keys of `current_scopes`. A thread-local registry has no keys."""
    if hasattr(registry, "scopefunc"):
        registry.scopefunc = partial(_key, registry, registry.scopefunc)


@contextmanager
def scopes_of_hook() -> Iterator[None]:
    """Give a hook its own sessions. Like the session of a task, they commit unless it raises an exception."""
    token = current_scopes.set(scopes := PrivateScopes())
    try:
        yield
        scopes.commit()
    finally:
        current_scopes.reset(token)
        scopes.close()


def commit_without_expiry(session: Session) -> None:
    """Commit where the application has not asked for it, and so can still need the values of its objects."""
    expires, session.expire_on_commit = session.expire_on_commit, False
    try:
        session.commit()
    finally:
        session.expire_on_commit = expires


def _key(registry: Any, scopefunc: Callable[[], object]) -> object:
    return scopefunc() if (scopes := current_scopes.get()) is None else scopes.key(registry, scopefunc())


def _runner() -> object:
    try:
        return asyncio.current_task() or threading.get_ident()
    except RuntimeError:  # this thread has no event loop
        return threading.get_ident()
