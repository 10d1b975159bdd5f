"""Gives each attempt, and each call of a hook, its own sessions of a scoped session.

Several of them can have the same scope at once: a Flask context that `lifespan` has opened, or the id of the request
that has sent their calls. So the key of a session in the registry also names the attempt or the call of the hook.

A *registry* is the `ScopedRegistry` of a scoped session: it maps a *scope*, the result of its `scopefunc`, to a
session. A *hook* is a function of the application that the worker calls, such as `on_event`. If the worker's `lifespan`
has a session, one attempt or hook at a time can *borrow* it.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.zope import current_transaction, transaction_manager

IS_FREE = "qstore_is_free"
"""A key of `Session.info`: this is the session of the lifespan, and no attempt or hook has borrowed it."""

HAS_FLUSHED = "qstore_has_flushed"
"""A key of `Session.info`, for the current transaction of the lifespan's session."""


class PrivateScopes:
    """The scopes of one attempt or hook. The first use of a scope decides its key.

    A scope that another thread or asyncio task uses first keeps its usual key, because that code can run for longer.
    """

    def __init__(self) -> None:
        self._thread: int | None = threading.get_ident()
        """The thread of the attempt or hook. None after `close`, when no further scope gets a private key."""
        self._task = _current_task()
        """The asyncio task of the attempt or hook, if it has one."""
        self._keys: dict[tuple[Any, object], object] = {}
        """For each registry and scope, the key of a session that ends with this object."""
        self._foreign: set[tuple[Any, object]] = set()
        """The registries and scopes that another thread or asyncio task has used first. They keep their usual keys."""
        self._borrowed: dict[tuple[Any, object], Session] = {}
        """For each registry and scope, the session of the worker's `lifespan` that this attempt or hook is using."""

    def key(self, registry: Any, scope: object) -> object:
        """Return the key that a scope has in a registry."""
        entry = registry, scope
        is_known = entry in self._keys or entry in self._foreign
        if self._thread is not None and not is_known:
            self._choose_key(registry, scope)
        return self._keys.get(entry, scope)

    def _choose_key(self, registry: Any, scope: object) -> None:
        """At the first use of a scope: leave it to other code, borrow the lifespan's session, or make a private key."""
        entry = registry, scope
        is_other_thread = self._thread != threading.get_ident()
        is_other_task = self._task is not None and self._task is not _current_task()
        if is_other_thread or is_other_task:
            self._foreign.add(entry)
            return
        session = _session(registry, scope)
        if session is not None:
            is_free = session.info.pop(IS_FREE, False)
            if is_free:
                self._keys[entry] = scope
                self._borrowed[entry] = session
                return
        self._keys[entry] = self, scope

    @contextmanager
    def around_hook(self) -> Iterator[None]:
        """Let a hook use these scopes. Like the session of a task, their sessions commit unless the hook fails.

        Afterwards, only the keys that still have a session are kept, for the next call of a periodic function.
        """
        try:
            with current_scopes.set(self):
                try:
                    yield
                    self._end_transactions(commit=True)
                except BaseException:
                    self._end_transactions(commit=False)
                    raise
        finally:
            self._give_back()
            self._keys = {
                (registry, scope): key for (registry, scope), key in self._keys.items() if key in registry.registry
            }
            self._foreign.clear()

    def close(self) -> None:
        """Close and forget the sessions that are left in these scopes, and give that of the lifespan back."""
        self._give_back()
        keys = self._keys
        self._keys = {}
        self._foreign = set()
        self._thread = None
        self._task = None
        for (registry, _), key in keys.items():
            session = _session(registry, key)
            if session is not None:
                del registry.registry[key]
                session.close()

    def _give_back(self) -> None:
        """Roll back each borrowed session of the lifespan, and let the next attempt or hook borrow it."""
        while self._borrowed:
            (registry, scope), session = self._borrowed.popitem()
            if _session(registry, scope) is session:  # otherwise, `remove()` has ended it
                del self._keys[registry, scope]
                _roll_back(session)
                session.info[IS_FREE] = True

    def _close_children(self) -> None:
        """Close the sessions of the finished asyncio tasks that a hook has started, where each task is its own scope.

        They are not committed, because that would repeat changes that the hook has merged into its own session.
        """
        for registry, child in list(self._foreign):
            if not (isinstance(child, asyncio.Task) and child.done()):
                continue
            session = _session(registry, child)
            if session is not None:
                del registry.registry[child]
                session.close()

    def _end_transactions(self, *, commit: bool) -> None:
        """Commit or roll back the sessions that a hook has used."""
        self._close_children()  # first, because a commit can need their locks
        for (registry, _), key in list(self._keys.items()):
            session = _session(registry, key)
            if session is not None:
                _end_transaction(session, commit=commit)


current_scopes: ContextVar[PrivateScopes | None] = ContextVar("qstore_scopes", default=None)


def separate(registry: Any) -> None:
    """Let the registry of a scoped session use the keys of `current_scopes`. A thread-local registry has no keys."""
    if hasattr(registry, "scopefunc"):
        registry.scopefunc = partial(_key, registry, registry.scopefunc)


def lend(registry: Any) -> None:
    """Let one attempt or hook at a time borrow the lifespan's session, whose objects the application can keep."""
    try:
        scope = registry.scopefunc()
    except Exception:  # noqa: BLE001  there is no scope. Each framework has its own error for this
        return
    registry()
    session = _session(registry, scope)
    if session is not None and HAS_FLUSHED not in session.info:
        session.info.update({IS_FREE: True, HAS_FLUSHED: False})
        event.listen(session, "after_flush", _note_flush)
        event.listen(session, "after_transaction_end", _forget_flush)


@contextmanager
def rolling_back_on_error(registries: Iterable[Any]) -> Iterator[None]:
    """If a hook fails, roll back the transactions that it has begun in thread-local registries.

    Otherwise they stay open, because the thread's next hook or handler can rely on their locks and objects.
    """
    idle = [registry for registry in registries if not (registry.has() and registry().in_transaction())]
    try:
        yield
    except BaseException:
        for registry in idle:
            if registry.has():
                _end_transaction(registry(), commit=False)
        raise


def commit_without_expiry(session: Session) -> None:
    """Commit where the application has not asked for it, and so can still need the values of its objects."""
    expires = session.expire_on_commit
    session.expire_on_commit = False
    try:
        session.commit()
    finally:
        session.expire_on_commit = expires


def _end_transaction(session: Session, *, commit: bool) -> None:
    """Commit or roll back a session, through its zope transaction manager if it has one.

    A session whose flush has failed is always rolled back.
    """
    if not session.in_transaction():
        return
    commits = commit and session.is_active
    manager = transaction_manager(session)
    if manager is None:
        if commits:
            commit_without_expiry(session)
        else:
            _roll_back(session)
    elif current_transaction(manager) is not None:
        if commits:
            manager.commit()
        else:
            manager.abort()


def _roll_back(session: Session) -> None:
    """Roll back a session. If it is the lifespan's session and has no changes, its objects keep their values.

    A rollback expires all objects, and async code cannot load them again. So they leave the session meanwhile.
    """
    if not session.in_transaction():
        return
    has_changes = session.info.get(HAS_FLUSHED, True) or session.new or session.dirty or session.deleted
    must_expire = has_changes or not session.autobegin or transaction_manager(session)
    unchanged = [] if must_expire else list(session)
    if unchanged:
        session.expunge_all()
    session.rollback()
    session.add_all(unchanged)


def _note_flush(session: Session, _context: object) -> None:
    """Note that the transaction of the lifespan's session has changes, so that `_roll_back` expires its objects."""
    session.info[HAS_FLUSHED] = True


def _forget_flush(session: Session, ended: SessionTransaction) -> None:
    """Reset `HAS_FLUSHED` when the outermost transaction of the lifespan's session ends."""
    if ended.parent is None:
        session.info[HAS_FLUSHED] = False


def _key(registry: Any, scopefunc: Callable[[], object]) -> object:
    """Replaces the `scopefunc` of a registry: return the key of the scope for the running attempt or hook, if any."""
    scopes = current_scopes.get()
    if scopes is None:
        return scopefunc()
    return scopes.key(registry, scopefunc())


def _session(registry: Any, key: object) -> Session | None:
    """Return the sync session that a registry has under a key, without creating one."""
    found: Session | None = registry.registry.get(key)
    return getattr(found, "sync_session", found)


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # this thread has no event loop
        return None
