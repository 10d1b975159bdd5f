"""The methods of a task that create and change its schedules at run time."""

from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, cast, overload
from weakref import WeakKeyDictionary

from sqlalchemy import Connection

from qstore.backends import commit_writes
from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind, CallerTransaction
from qstore.calls.schedules.keys import LONGEST_KEY, ScheduleId
from qstore.calls.schedules.stored import Record, ScheduleStatus, StoredSchedules
from qstore.calls.schedules.ticks import TickMessage
from qstore.calls.schedules.timetable import LONGEST_CRON, Interval, new_timetable
from qstore.calls.stored import Fields
from qstore.calls.stores import CallStores
from qstore.common.scalars import plain_text
from qstore.common.validation import Seconds, check_text
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.localkv.arguments import LONGEST_KEY as LONGEST_STORED_KEY
from qstore.tasks.binds import check_bind, in_transaction, on_bind, sync_session
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sending.message import OutgoingMessage
from qstore.tasks.sending.outgoing import Outgoing
from qstore.tasks.sending.sender import DefaultSender
from qstore.tasks.sent import Sent

_LONGEST_TIME = datetime(9999, 1, 1, 0, 0, 0, 123456, UTC)
"""A time with as many digits as any tick and its deadline, for checks of sizes."""

TASK_NAMES: WeakKeyDictionary[object, Counter[str]] = WeakKeyDictionary()
"""For each mount, how many tasks have or had each name. Several `Tasks` can share its localkv."""


def check_arguments(arguments: Mapping[str, Any] | None) -> dict[str, Any]:
    """Check the type of a schedule's option `arguments`."""
    if arguments is not None and not isinstance(arguments, Mapping):
        raise InvalidType.of("arguments", arguments, "a dict of the task's arguments by name")
    return dict(arguments or {})


def write_schedules(tasks: TaskQueues, bind: Any, work: Callable[[CallStores, CallerTransaction], Any]) -> Any:
    """Call a function that changes schedules, in the caller's transaction or in a new one that is committed."""

    def run(transaction: CallerTransaction) -> Any:
        if not isinstance(transaction, Connection):
            commit_writes.refuse_after_commit(sync_session(transaction))
        return work(tasks.call_stores(transaction), transaction)

    return in_transaction(bind, tasks.stores.naming, run)


class Scheduler[**P](DefaultSender[P]):
    """The base class of `Task` with the methods for its schedules."""

    former_names: tuple[str, ...]
    group: str | None
    keep_arguments: bool

    @overload
    def schedule(
        self,
        bind: Bind,
        key: str,
        *,
        cron: str | None = None,
        every: Seconds | None = None,
        timezone: str | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> ScheduleStatus: ...
    @overload
    def schedule(
        self,
        bind: AsyncBind,
        key: str,
        *,
        cron: str | None = None,
        every: Seconds | None = None,
        timezone: str | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> Coroutine[Any, Any, ScheduleStatus]: ...
    def schedule(
        self,
        bind: Any,
        key: str,
        *,
        cron: str | None = None,
        every: Seconds | None = None,
        timezone: str | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> Any:
        """Create or replace a schedule of this task in the database, for example one for each user.

        The schedule begins with its first tick after now. Replacing it keeps its pause, its last call and a tick that
        is already due. The ticks follow the rules of `Tasks.schedule`. Each call has the headers that the middleware
        sets now, and the options that the task has at the time of the tick.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            key: Names the schedule among those of this task, in at most 256 bytes.
            cron: A cron expression, as in `Tasks.schedule`, of at most 1,000 bytes.
            every: An interval in seconds or as a `timedelta`, in place of `cron`. Ticks are counted from the epoch.
            timezone: The time zone of `cron`, such as `"Europe/Berlin"`. By default, UTC.
            arguments: The arguments of each call by name.

        Returns:
            The `ScheduleStatus`.

        Raises:
            InvalidInput: An option is invalid, or the arguments do not fit the function or are too large. Your
                transaction stays usable.

        Example:
            ```python
            charge.schedule(session, "order:7", cron="0 9 1 * *", timezone="Europe/Berlin", arguments={"order_id": 7})
            session.commit()
            ```
        """
        *former_ids, id = self._schedule_ids(bind, key)
        if TASK_NAMES[self._task.tasks.stores][id.task] > 1:
            found = f"another Tasks with this base and prefix also has a task {id.task}, which would take the ticks"
            raise InvalidInput("name", f"{found}. Give one of them another name=")
        excess = len(id.due_key(_LONGEST_TIME).encode()) - LONGEST_STORED_KEY
        if excess > 0:
            raise InvalidInput("key", f"the key and the name of the task are {excess} bytes too long. Shorten one")
        if cron is not None:
            cron = check_text("cron", cron, at_most=LONGEST_CRON)
        ticks = new_timetable(cron, every, timezone)
        outgoing = self.message(check_arguments(arguments))
        [(group, fields)] = outgoing.calls

        def store(stores: CallStores, _: CallerTransaction) -> ScheduleStatus:
            with outgoing.in_middleware(is_delayed=True) as sending:
                message = dict(fields)
                if sending.headers:
                    message["headers"] = dict(sending.headers)
                given = Record(
                    queue=self._task.queue,
                    group=group if self._options.is_ordered else None,
                    message=message,
                    expires=self._task.expires,
                    cron=cron,
                    every=ticks.every.total_seconds() if isinstance(ticks, Interval) else None,
                    timezone=timezone and str(plain_text(timezone)),
                )
                self._check_tick(given)
                stores.begin_writing()
                stores.activity.require_calls()  # without that revision, workers do not poll
                record = StoredSchedules(stores.localkv).put(id, given, former_ids)
                return record.status(id)

        return write_schedules(self._task.tasks, bind, store)

    @overload
    def unschedule(self, bind: Bind, key: str) -> bool: ...
    @overload
    def unschedule(self, bind: AsyncBind, key: str) -> Coroutine[Any, Any, bool]: ...
    def unschedule(self, bind: Any, key: str) -> Any:
        """Remove a schedule. After the commit, no tick is sent. The calls that it has sent stay.

        This also works from within the schedule's own task.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            key: The key of the schedule.

        Returns:
            Whether the schedule existed.

        Example:
            ```python
            charge.schedule(engine, "order:7", cron="@monthly", arguments={"order_id": 7})
            assert charge.unschedule(engine, "order:7")
            ```
        """
        return self._change_schedule(bind, key, StoredSchedules.remove)

    @overload
    def pause_schedule(self, bind: Bind, key: str) -> bool: ...
    @overload
    def pause_schedule(self, bind: AsyncBind, key: str) -> Coroutine[Any, Any, bool]: ...
    def pause_schedule(self, bind: Any, key: str) -> Any:
        """Pause a schedule. After the commit, no tick is sent. The calls that it has sent stay.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            key: The key of the schedule.

        Returns:
            `False` if the schedule is paused already, or does not exist.

        Example:
            ```python
            charge.schedule(engine, "order:7", cron="@monthly", arguments={"order_id": 7})
            charge.pause_schedule(engine, "order:7")
            ```
        """
        return self._change_schedule(bind, key, StoredSchedules.pause)

    @overload
    def resume_schedule(self, bind: Bind, key: str) -> bool: ...
    @overload
    def resume_schedule(self, bind: AsyncBind, key: str) -> Coroutine[Any, Any, bool]: ...
    def resume_schedule(self, bind: Any, key: str) -> Any:
        """Let a paused schedule go on with its first tick after now.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            key: The key of the schedule.

        Returns:
            `False` if the schedule is not paused, or does not exist.

        Example:
            ```python
            charge.schedule(engine, "order:7", cron="@monthly", arguments={"order_id": 7})
            charge.pause_schedule(engine, "order:7")
            assert charge.resume_schedule(engine, "order:7")
            ```
        """
        return self._change_schedule(bind, key, StoredSchedules.resume)

    @overload
    def run_schedule(self, bind: Bind, key: str) -> Sent: ...
    @overload
    def run_schedule(self, bind: AsyncBind, key: str) -> Coroutine[Any, Any, Sent]: ...
    def run_schedule(self, bind: Any, key: str) -> Any:
        """Send the call of a schedule now, even while it is paused. This neither moves a tick nor holds one back.

        Args:
            bind: With a session or a connection, this is part of your transaction. With an engine or a `sessionmaker`,
                it is committed now. With an async one, await the result.
            key: The key of the schedule.

        Returns:
            A `Sent`, whose `ref` names the call.

        Raises:
            InvalidInput: The task has no schedule with this key.

        Example:
            ```python
            charge.schedule(engine, "order:7", cron="@monthly", arguments={"order_id": 7})
            charge.run_schedule(engine, "order:7")
            ```
        """
        task = self._task
        ids = self._schedule_ids(bind, key)

        def send(stores: CallStores, transaction: CallerTransaction) -> Sent:
            stores.begin_writing()
            found = StoredSchedules(stores.localkv).get(*ids)
            if found is None:
                raise InvalidInput("key", f"expected a schedule of {task.name}, found none for {short_repr(key)}")
            _, stored = found
            record = self.with_current_options(stored)
            now = stores.now()
            fields = cast("Fields", record.at(datetime.fromtimestamp(now, UTC), now))
            # Unlike a tick, this call can be in the caller's transaction. `Outgoing` warns if that is never committed.
            outgoing = Outgoing(task.tasks, task.name, self._options, [(record.group or "", fields)])
            return outgoing.write(transaction, headers={})[0]

        return write_schedules(task.tasks, bind, send)

    @overload
    def get_schedule(self, bind: Bind, key: str) -> ScheduleStatus | None: ...
    @overload
    def get_schedule(self, bind: AsyncBind, key: str) -> Coroutine[Any, Any, ScheduleStatus | None]: ...
    def get_schedule(self, bind: Any, key: str) -> Any:
        """Return a schedule with its next and last tick. This takes no write lock.

        Args:
            bind: A session, a connection, an engine or a `sessionmaker`. With an async one, await the result.
            key: The key of the schedule.

        Returns:
            The `ScheduleStatus`, or `None` if the task has no schedule with this key.

        Example:
            ```python
            charge.schedule(engine, "order:7", cron="@monthly", arguments={"order_id": 7})
            assert charge.get_schedule(engine, "order:7").cron == "@monthly"
            ```
        """
        tasks = self._task.tasks
        ids = self._schedule_ids(bind, key)

        def get(bind: Bind) -> ScheduleStatus | None:
            found = StoredSchedules(tasks.localkv(bind)).get(*ids)
            if found is None:
                return None
            id, record = found
            return record.status(id)

        return on_bind(bind, tasks.stores.naming, get)

    def with_current_options(self, record: Record) -> Record:
        """Return a copy of a stored schedule with the name and options that the task has in the current code.

        A deployment can have changed them since the schedule was stored. If the task has the option `group`, the group
        is computed again from the stored arguments. Raises InvalidInput if the queue would refuse the schedule's calls.
        """
        task = self._task
        fields = record.message | {"kind": task.name}
        if self.keep_arguments:
            fields.pop("keep_arguments", None)
        else:
            fields["keep_arguments"] = False
        group = task.name if self._options.is_ordered else None
        if self.group is not None:
            group = record.group or group
            with suppress(InvalidInput):  # the call is sent all the same: a worker with other code may read it
                stored = fields.get("data"), fields.get("data_types"), fields.get("data_details")
                group, _ = task.encode(task.parameters.decode(*stored))
        options = {"queue": task.queue, "group": group, "message": fields, "expires": task.expires}
        updated = record.model_copy(update=options)
        self._check_tick(updated)
        return updated

    def _check_tick(self, message: TickMessage) -> None:
        """Raise InvalidInput if the queue would refuse the call of any tick, for example because of its size."""
        fields = cast("Fields", message.at(_LONGEST_TIME, _LONGEST_TIME.timestamp()))
        OutgoingMessage(self._task.tasks, self._options, message.group or "", fields, "").check()

    def _schedule_ids(self, bind: Any, key: str) -> list[ScheduleId]:
        """Check the arguments, and return the ids that the schedule can have.

        The current name is last, so that a change also finds a schedule that another transaction is moving there.
        """
        check_bind(bind)
        key = check_text("key", key, at_most=LONGEST_KEY)
        return [ScheduleId(name, key) for name in (*self.former_names, self._task.name)]

    def _change_schedule(self, bind: Any, key: str, change: Callable[[StoredSchedules, ScheduleId], bool]) -> Any:
        """Apply a change to a schedule under each name of the task. Returns whether it has changed anything."""
        ids = self._schedule_ids(bind, key)

        def change_each(stores: CallStores, _: CallerTransaction) -> bool:
            has_changed = False
            for id in ids:
                has_changed |= change(StoredSchedules(stores.localkv), id)
            return has_changed

        return write_schedules(self._task.tasks, bind, change_each)
