"""The methods of `Tasks` that pause and resume a task."""

from collections.abc import Coroutine
from typing import Any, overload

from qstore.activity.records import LONGEST_NAME
from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.calls import pausing
from qstore.common.validation import check_text
from qstore.errors import InvalidType
from qstore.tasks.binds import on_bind
from qstore.tasks.defining.task import Catalog, Task


class TaskPauses(Catalog):
    """The base class of `Tasks` with `pause` and `resume`."""

    @overload
    def pause(self, bind: Bind, task: str | Task[..., Any], reason: str = "") -> None: ...
    @overload
    def pause(self, bind: AsyncBind, task: str | Task[..., Any], reason: str = "") -> Coroutine[Any, Any, None]: ...
    def pause(self, bind: Any, task: str | Task[..., Any], reason: str = "") -> Any:
        """Let no call of a task start or continue, in any queue, until `resume`. Workers obey within 2 seconds.

        Running calls finish, and senders go on. A paused call uses no attempt, and counts for no limit. It keeps its
        `unique` key and its deadline. In an ordered queue, the later calls of its group wait behind it.

        Delays, sleeps and the timeouts of waits keep their times. You can cancel a paused call, but its undos wait for
        the end of the pause. A schedule goes on sending calls, but skips its ticks while its last call has not ended. A
        worker moves the paused calls aside in batches, so that they do not slow down other tasks.

        The pause survives restarts, `export` and `copy`. Only a data directory cannot store it. `qstore resume` needs
        the name that was paused. On MySQL, that name can have 195 characters.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            task: A task or its name. This includes the calls that were sent under its `former_names`.
            reason: Why the task is paused, in up to 2,048 bytes of UTF-8. If the task is already paused, only a new
                reason is saved.

        Raises:
            InvalidInput: Neither this object nor a worker knows a task of this name.

        Example:
            ```python
            tasks.pause(engine, charge, reason="the provider is down")
            ```
        """
        name, *_ = self._all_names_of(task)

        def pause(sync_bind: Any) -> None:
            stores = self.call_stores(sync_bind)
            if isinstance(task, str) and name not in self.registered:
                pausing.refuse_unknown(stores, name, list(self.registered))
            pausing.pause(stores, name, reason)

        return on_bind(bind, self.stores.naming, pause)

    @overload
    def resume(self, bind: Bind, task: str | Task[..., Any]) -> bool: ...
    @overload
    def resume(self, bind: AsyncBind, task: str | Task[..., Any]) -> Coroutine[Any, Any, bool]: ...
    def resume(self, bind: Any, task: str | Task[..., Any]) -> Any:
        """End the pause of a task. Its oldest calls start first. Delayed and sleeping calls keep their times.

        Args:
            bind: With a session or a connection, all changes are part of your transaction. With an engine or a
                `sessionmaker`, 1,000 calls of each queue are woken at a time. With an async one, await the result.
            task: A task or its name. This also ends a pause under one of its `former_names`.

        Returns:
            Whether the task was paused.

        Example:
            ```python
            tasks.pause(engine, charge)
            assert tasks.resume(engine, charge)
            ```
        """
        names = self._all_names_of(task)
        return on_bind(bind, self.stores.naming, lambda sync_bind: pausing.resume(self.call_stores(sync_bind), names))

    def _all_names_of(self, task: str | Task[..., Any]) -> list[str]:
        """Return the name of a task, and then its former names."""
        if not isinstance(task, (str, Task)):
            raise InvalidType.of("task", task, "a task or its name")
        name = check_text("task", task if isinstance(task, str) else task.name, at_most=LONGEST_NAME)
        known = self.lookup(name)
        return [name] if known is None else [known.name, *known.former_names]
