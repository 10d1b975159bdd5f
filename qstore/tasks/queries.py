"""The methods of `Tasks` that find calls, cancel and retry them, and send them signals."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, TypedDict, Unpack, overload

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore.backends.aio.binds import AsyncBind, is_async, sync_bind
from qstore.backends.binds import Bind, write_for
from qstore.calls import model
from qstore.calls.filter import CallFilter
from qstore.calls.operations import Calls
from qstore.calls.records import CallStatus
from qstore.calls.signals import LONGEST_NAME, send_signal
from qstore.calls.trail import StepStatus
from qstore.errors import InvalidInput, InvalidType
from qstore.localqueue.repository import LARGEST_PAYLOAD
from qstore.serialization import dump_json
from qstore.tasks.running import current_call
from qstore.tasks.sending import check_bind, in_transaction, loop_to_send_on
from qstore.tasks.sent import AnyCall, ref_of
from qstore.tasks.task import Catalog, Task
from qstore.validation import Seconds, Since, check_text, seconds

ENGINES = Engine, sessionmaker

KEEP = timedelta(days=7)
"""How long a signal is kept by default."""


class Conditions(TypedDict, total=False):
    """The filter of `find`, `cancel_all` and `retry_all`."""

    task: str | Task[..., Any] | None
    queue: str | None
    state: str | Iterable[str] | None
    group: str | None
    arguments: Mapping[str, Any] | None
    since: Since | None
    until: Since | None


class CallQueries(Catalog):
    """The part of `Tasks` that is about calls which have been sent."""

    @cached_property
    def Call(self) -> type[model.Call]:  # noqa: N802  it is a class
        """A mapped class with a row for each known call of these queues. Use it only for reading, with `select()`.

        Its attributes are those of `CallStatus` except `progress`, and `id`. `arguments` is a JSON column.
        """
        return model.mapped_class(self._tables, self.clock)

    @overload
    def status(self, bind: Bind, call: AnyCall) -> CallStatus | None: ...
    @overload
    def status(self, bind: AsyncBind, call: AnyCall) -> Coroutine[Any, Any, CallStatus | None]: ...
    def status(self, bind: Any, call: AnyCall) -> Any:
        """Return what is known about a call, or None. `call`: a `Sent`, a `CallStatus`, or its `ref`."""
        return self._run_on_calls(bind, lambda calls: calls.status(ref_of(call)))

    @overload
    def steps(self, bind: Bind, call: AnyCall) -> list[StepStatus]: ...
    @overload
    def steps(self, bind: AsyncBind, call: AnyCall) -> Coroutine[Any, Any, list[StepStatus]]: ...
    def steps(self, bind: Any, call: AnyCall) -> Any:
        """Return the steps, sleeps and waits of a call, oldest first. An unknown call has none.

        A succeeded or cancelled call keeps its last 100 as long as its history, without their results.
        """
        return self._run_on_calls(bind, lambda calls: calls.steps(ref_of(call)))

    @overload
    def find(self, bind: Bind, *, limit: int = 100, **conditions: Unpack[Conditions]) -> list[CallStatus]: ...
    @overload
    def find(
        self, bind: AsyncBind, *, limit: int = 100, **conditions: Unpack[Conditions]
    ) -> Coroutine[Any, Any, list[CallStatus]]: ...
    def find(self, bind: Any, *, limit: int = 100, **conditions: Any) -> Any:
        """Return the newest calls that meet all conditions. Those without a `sent_at` come last.

        - `task` (a task or its name), `queue`, `group`, and `state` (one or several).
        - `arguments`: top-level values that must be equal, as `send` encodes them. A default is not found.
        - `since`, `until`: the earliest and the latest `sent_at`. An aware datetime, or a duration such as `"12h"`.
        """
        filter = self._filter(conditions)
        return self._run_on_calls(bind, lambda calls: calls.find(filter, limit).calls)

    @overload
    def cancel(self, bind: Bind, call: AnyCall) -> bool: ...
    @overload
    def cancel(self, bind: AsyncBind, call: AnyCall) -> Coroutine[Any, Any, bool]: ...
    def cancel(self, bind: Any, call: AnyCall) -> Any:
        """Cancel a call that is queued, running or dead. Returns whether it did. The bind decides who commits."""
        if ref_of(call) == self._own_ref() and not isinstance(sync_bind(bind) if is_async(bind) else bind, ENGINES):
            found = "found that of the running task, whose session could then commit nothing"
            raise InvalidInput("call", f"expected another call, {found}. To end the task, return, or raise Reject")
        return self._run_on_calls(bind, lambda calls: calls.cancel([ref_of(call)]) > 0)

    @overload
    def cancel_all(self, bind: Bind, **conditions: Unpack[Conditions]) -> int: ...
    @overload
    def cancel_all(self, bind: AsyncBind, **conditions: Unpack[Conditions]) -> Coroutine[Any, Any, int]: ...
    def cancel_all(self, bind: Any, **conditions: Any) -> Any:
        """Cancel the calls that meet the conditions of `find`, at least one. Returns how many it has cancelled.

        With an engine, it commits in batches, so that the application can go on writing. In a task, it leaves out
        the task's own call.
        """
        filter, own = self._filter(conditions), self._own_ref()
        return self._run_on_calls(bind, lambda calls: calls.cancel_all(filter, but=own))

    @overload
    def retry_all(self, bind: Bind, **conditions: Unpack[Conditions]) -> int: ...
    @overload
    def retry_all(self, bind: AsyncBind, **conditions: Unpack[Conditions]) -> Coroutine[Any, Any, int]: ...
    def retry_all(self, bind: Any, **conditions: Any) -> Any:
        """Make delayed calls due now, and redrive dead ones. Returns their number. Otherwise as `cancel_all`."""
        filter = self._filter(conditions)
        return self._run_on_calls(bind, lambda calls: calls.retry_all(filter))

    @overload
    def signal(self, bind: Bind, name: str, value: Any = None, keep: Seconds = KEEP) -> bool: ...
    @overload
    def signal(
        self, bind: AsyncBind, name: str, value: Any = None, keep: Seconds = KEEP
    ) -> Coroutine[Any, Any, bool]: ...
    def signal(self, bind: Any, name: str, value: Any = None, keep: Seconds = KEEP) -> Any:
        """Store a JSON value for `steps.wait`, and wake the calls that wait for it. The bind decides who commits.

        It is kept for `keep` seconds, so it can come before the wait. During this time, another signal of this name
        changes nothing, and returns False.
        """
        check_bind(bind)
        name, kept_for = check_text("name", name, at_most=LONGEST_NAME), seconds("keep", keep, above_zero=True)
        stored = dump_json("value", value, at_most=LARGEST_PAYLOAD)
        return in_transaction(
            bind, self.stores.naming, lambda it: send_signal(self.call_stores(it), name, stored, kept_for)
        )

    def _own_ref(self) -> str | None:
        """In a task of this `Tasks`, return the ref of its call."""
        call = current_call.get(None)
        return call.stored.ref if call is not None and call.task.tasks is self else None

    def _filter(self, conditions: dict[str, Any]) -> CallFilter:
        if unknown := conditions.keys() - Conditions.__optional_keys__:
            expected = ", ".join(Conditions.__annotations__)
            raise InvalidType(min(unknown), f"the filter has no such condition. Expected {expected}")
        task = conditions.get("task")
        name = getattr(task, "name", task)
        return CallFilter(**conditions | {"task": name}, encodings=partial(self._encodings, name))

    def _encodings(self, task: str | None, name: str, value: Any) -> list[Any]:
        """Return how the tasks that have this parameter would send a value. Its annotation can have a serializer."""
        found = []
        for each in list(self.registered.values()):
            if task in (None, each.name, *each.former_names) and name in each.parameters.all:
                with suppress(InvalidInput, KeyError):  # the value has another type, or the parameter is not sent
                    found.append(json.loads(each.parameters._dump(name, value, [])))
        return found

    def _run_on_calls(self, bind: Any, work: Callable[[Calls], Any]) -> Any:
        """For an async bind, this returns a coroutine, except in a sync task of an async worker."""
        if isinstance(bind, (Session, Connection, scoped_session, Engine, sessionmaker)):
            return work(self.calls_on(bind))
        if not is_async(bind):
            raise InvalidType.of("bind", bind, "a session, connection or engine first")
        inner = sync_bind(bind, write_for(self.stores.naming))
        coroutine = greenlet_spawn(work, self.calls_on(inner))
        if (loop := loop_to_send_on()) is not None and isinstance(inner, Engine):
            return asyncio.run_coroutine_threadsafe(coroutine, loop).result()
        return coroutine
