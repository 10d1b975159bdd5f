"""Keeps what a task does with the session of a test inside the test's transaction."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from sqlalchemy.orm import Session


class Savepoints:
    """One savepoint for the call, and inside it one for each transaction of the task."""

    def __init__(self, session: Session, *, atomic: bool) -> None:
        self._session, self._atomic, self._begin = session, atomic, session.begin
        self._call = self._begin(nested=True)
        self._current = self._begin(nested=True)

    @contextmanager
    def in_place_of_commits(self) -> Iterator[None]:
        """Replace methods of the session itself, so that this also works for a scoped session.

        At the end, what was not committed is undone. After an exception in an atomic task, everything is.
        """
        own = vars(self._session)
        replaced = {"commit": self.commit, "rollback": self.rollback, "close": self._close, "begin": self._block}
        earlier = {name: own[name] for name in replaced if name in own}
        own.update(replaced)
        is_kept = not self._atomic
        try:
            yield
            is_kept = True
        finally:
            for name in replaced:
                del own[name]
            own.update(earlier)
            last = self._call if is_kept else self._call.parent
            while (nested := self._session.get_nested_transaction()) is not None and nested is not last:
                nested.rollback()
            if nested is self._call:
                self._call.commit()

    def commit(self) -> None:
        """End the task's transaction, and keep its changes."""
        self._current.commit()
        self._current = self._begin(nested=True)

    def rollback(self) -> None:
        """End the task's transaction, and undo its changes."""
        self._current.rollback()
        self._current = self._begin(nested=True)

    def _close(self) -> None:
        self.commit() if self._atomic and self._session.is_active else self.rollback()

    def _block(self, nested: bool = False) -> Any:
        return self._begin(nested=True) if nested or self._atomic else _Transaction(self)


class _Transaction:
    """What `session.begin()` returns in a task with `atomic=False`."""

    def __init__(self, savepoints: Savepoints) -> None:
        self.commit, self.rollback = savepoints.commit, savepoints.rollback

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise
