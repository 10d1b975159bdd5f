"""`Tasks`: the queues of an application, and the functions that are registered for them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from difflib import get_close_matches
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Protocol, TypeVar, Unpack, overload
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore.backends.aio.binds import AsyncBind, is_async, is_scoped_session, sync_bind
from qstore.backends.binds import Bind, reading
from qstore.clock import Clock
from qstore.errors import InvalidInput, InvalidType
from qstore.mounting import MountedStores, mount
from qstore.tasks import testing
from qstore.tasks.queries import CallQueries
from qstore.tasks.schedules import Schedules
from qstore.tasks.sending import check_bind
from qstore.tasks.task import OPTIONS, Task, TaskOptions, check_defaults
from qstore.tasks.testing import Around, SentCall
from qstore.tasks.worker import create_worker
from qstore.validation import Seconds, check_list
from qstore.worker import AsyncWorker, Worker
from qstore.worker.settings import QueueOptions, check_callbacks

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")
S = TypeVar("S", bound="Session | AsyncSession")

_queues_with_tasks: WeakKeyDictionary[MountedStores, set[str]] = WeakKeyDictionary()


class TaskDecorator(Protocol):
    """What `tasks.task(…)` returns."""

    @overload
    def __call__(self, function: Callable[Concatenate[S, P], R], /) -> Task[P, Callable[Concatenate[S, P], R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, Callable[P, R]]: ...


class ContextTaskDecorator(Protocol):
    """What `tasks.task(context=True, …)` returns."""

    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> Task[P, Callable[Concatenate[C, P], R]]:
        """Register a function whose first parameter is for its context."""


class Tasks(CallQueries):
    """Mounts named queues on the base of your models, and registers the functions that workers call.

    The first of `queues` is the default of each task. In `ordered_queues`, the messages of a group are handled one at a
    time, in order. `prefix`, `schema`, `max_payload` and `formats` as in `mount`. `clock`: for tests on SQLite.
    `defaults`: options of `task` for all tasks, except names, `group` and schedules. A task's own option wins.
    """

    def __init__(
        self,
        base: type[Any] | MetaData,
        *,
        queues: Iterable[str] = ("default",),
        ordered_queues: Iterable[str] = (),
        prefix: str = "qstore_",
        schema: str | None = None,
        clock: Clock | None = None,
        max_payload: int | None = None,
        formats: Iterable[str] | None = None,
        defaults: Mapping[str, Any] | None = None,
    ) -> None:
        self.queues = tuple(check_list("queues", queues, "names"))
        self.ordered_queues = tuple(check_list("ordered_queues", ordered_queues, "names"))
        self.all_queues = self.queues + self.ordered_queues
        if not self.all_queues:
            raise InvalidInput("queues", "expected at least one name, found none")
        self._defaults = check_defaults(self, defaults)
        self.stores = mount(
            base,
            prefix=prefix,
            schema=schema,
            queues=self.queues,
            ordered_queues=self.ordered_queues,
            max_payload=max_payload,
            formats=formats,
        )
        """The mounted stores: the queues, the localkv and the activity store."""
        taken = _queues_with_tasks.setdefault(self.stores, set())
        if shared := taken.intersection(self.all_queues):
            advice = "Import that one, or use other queues or another prefix"
            raise InvalidInput("queues", f"another Tasks on this base already has the queue {min(shared)!r}. {advice}")
        taken.update(self.all_queues)
        self.clock = clock
        self.registered, self._by_former_name = {}, {}
        self.schedules = Schedules(self)

    @overload
    def task(
        self, function: Callable[Concatenate[C, P], R], /, *, context: Literal[True], **options: Unpack[TaskOptions]
    ) -> Task[P, Callable[Concatenate[C, P], R]]: ...
    @overload
    def task(
        self,
        function: Callable[Concatenate[S, P], R],
        /,
        *,
        context: Literal[False] = False,
        **options: Unpack[TaskOptions],
    ) -> Task[P, Callable[Concatenate[S, P], R]]: ...
    @overload
    def task(
        self, function: Callable[P, R], /, *, context: Literal[False] = False, **options: Unpack[TaskOptions]
    ) -> Task[P, Callable[P, R]]: ...
    @overload
    def task(self, /, *, context: Literal[True], **options: Unpack[TaskOptions]) -> ContextTaskDecorator: ...
    @overload
    def task(self, /, *, context: Literal[False] = False, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    def task(self, function: Any = None, /, **options: Any) -> Any:
        """Register a function. If its first parameter is a session, its changes are committed with the ack.

        - `name`: the `kind` of its messages. By default, the name of the function.
        - `former_names`: other kinds whose messages it receives.
        - `atomic`: with False, the commits of its session are real, as in a request. Use it for slow work.
        - `context`: with True, its first parameter gets the value of the context manager of the worker's `around`.
        - `queue`: by default, the first one. `group`: in an ordered queue, the parameter whose argument is the group.
        - `max_attempts`, `retry_delay` (seconds, or a function of the attempt), `timeout`: replace those of the worker.
        - `retry_on`: the exceptions after which the task is tried again. Others make a dead letter at once.
        - `keep_result`: seconds for which `result` gives the return value. `keep_arguments`: with False, a finished
          call shows none. `expires`: seconds after which a call that is due no longer starts.
        - `limit`: a `Limit` for how many calls run at a time, or start in a period. With a list, a call starts when
          all of them let it.
        - `cron`, `every`, `timezone`: a schedule, as in `schedule`.
        """
        if unknown := options.keys() - OPTIONS:
            raise InvalidType(min(unknown), f"a task has no such option. Expected {', '.join(OPTIONS)}")
        if function is None:
            return partial(self.task, **options)
        task = Task[..., Any](self, function, self._defaults | options)
        for name in (task.name, *task.former_names):
            if (other := self.lookup(name)) is not None:
                where = f"{other.function.__module__}.{other.function.__qualname__}"
                field = "name" if name == task.name else "former_names"
                raise InvalidInput(field, f"the task {name} exists already, as {where}. Pass another {field}=")
        cron, every, timezone = options.get("cron"), options.get("every"), options.get("timezone")
        if (cron, every, timezone) != (None, None, None):
            self.schedules.add(task, name=None, cron=cron, every=every, timezone=timezone, arguments=None)
        self.registered[task.name] = task
        self._by_former_name.update(dict.fromkeys(task.former_names, task))
        return task

    def __getitem__(self, name: str) -> Task[..., Any]:
        """Return the task of a name or former name. The KeyError suggests similar names."""
        if (task := self.lookup(name)) is None:
            similar = " or ".join(map(repr, get_close_matches(str(name), self.registered)))
            advice = f"Did you mean {similar}?" if similar else "Import its module"
            raise KeyError(f"there is no task {name!r}. {advice}")
        return task

    def __contains__(self, name: str) -> bool:
        return self.lookup(name) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self.registered)

    def check(self) -> None:
        """Raise one InvalidInput that lists each task whose calls cannot be sent, because of a parameter's type."""
        if problems := self.problems():
            raise InvalidInput("tasks", "\n- ".join(["these cannot be sent:", *problems]))

    def schedule(
        self,
        task: Task[..., Any],
        *,
        name: str | None = None,
        cron: str | None = None,
        every: Seconds | None = None,
        timezone: str | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> None:
        """Let the workers of its queue send a task at regular times.

        `cron`: five fields, in `timezone` (by default UTC). Or `every`: seconds, counted from the epoch. `name`: by
        default, that of the task.
        """
        if not isinstance(task, Task) or task.tasks is not self:
            raise InvalidType.of("task", task, "a function that has the decorator `task` of this Tasks")
        self.schedules.add(task, name=name, cron=cron, every=every, timezone=timezone, arguments=arguments)

    @overload
    def worker(
        self,
        sessions: sessionmaker[Any] | scoped_session[Any],
        *,
        queues: Iterable[str] | None = None,
        concurrency: int | Mapping[str, int] | None = None,
        total_concurrency: int | None = None,
        priorities: Mapping[str, int] | None = None,
        **options: Unpack[QueueOptions],
    ) -> Worker: ...
    @overload
    def worker(
        self,
        sessions: async_sessionmaker[Any] | async_scoped_session[Any],
        *,
        queues: Iterable[str] | None = None,
        concurrency: int | Mapping[str, int] | None = None,
        total_concurrency: int | None = None,
        priorities: Mapping[str, int] | None = None,
        **options: Unpack[QueueOptions],
    ) -> AsyncWorker: ...
    def worker(self, sessions: Any, *, queues: Any = None, concurrency: Any = None, **options: Any) -> Any:
        """Return a worker for all queues or for some. It also sends the ticks of their schedules.

        `concurrency`: for each queue, or a dict by queue, in which a missing one gets 1. The other options are those of
        `Worker`. With async sessions, the worker is async, and runs sync tasks without a session in threads.

        `total_concurrency`: the queues share so many threads, and a queue without a `concurrency` can use all of them.
        `priorities`: a dict by queue, in which a missing one has 0. A free thread takes a call of the highest queue.
        """
        return create_worker(self.schedules, sessions, queues, concurrency, options)

    @overload
    def sent(self, bind: Bind) -> list[SentCall]: ...
    @overload
    def sent(self, bind: AsyncBind) -> Coroutine[Any, Any, list[SentCall]]: ...
    def sent(self, bind: Any) -> Any:
        """For tests: return the waiting messages, also delayed ones, by queue and id. This runs and commits nothing."""
        check_bind(bind)
        if is_async(bind):
            return greenlet_spawn(self.sent, sync_bind(bind))
        if not isinstance(bind, (Engine, sessionmaker)):
            return testing.sent(self, bind)
        with reading(bind) as connection:
            return testing.sent(self, connection)

    @overload
    def drain(
        self, session: Session | scoped_session[Any], *, around: Around | None = None, time_out: bool = False
    ) -> int: ...
    @overload
    def drain(
        self, session: AsyncSession | async_scoped_session[Any], *, around: Around | None = None, time_out: bool = False
    ) -> Coroutine[Any, Any, int]: ...
    def drain(self, session: Any, *, around: Around | None = None, time_out: bool = False) -> Any:
        """For tests: run the waiting calls in this session, also delayed ones and those that they send.

        Returns their number. Commits and rollbacks of the tasks stay inside the session's transaction. If a task
        fails, its changes are undone, its message stays, and you get its exception. With `atomic=False`, what it has
        committed stays. `around`: as in `worker`. It ignores sleeps and limits. A call that waits for a missing signal,
        or for a call that does not end, stays in its queue. With `time_out`, the waits for signals that are open when
        nothing else can run raise `steps.NoSignal`. Waits that begin after that stay open.
        """
        check_callbacks({"around": around}, awaited=False)
        if not isinstance(time_out, bool):
            raise InvalidType.of("time_out", time_out, "bool")
        if isinstance(session, scoped_session) or is_scoped_session(session):
            session = session()
        if isinstance(session, Session):
            return testing.drain(self, session, session, around, time_out=time_out)
        if not hasattr(session, "sync_session"):
            raise InvalidType.of("session", session, "a Session or an AsyncSession. With an engine, use a worker")
        return greenlet_spawn(testing.drain, self, session.sync_session, session, around, time_out=time_out)

    def __repr__(self) -> str:
        return f"<{len(self.registered)} tasks in the queues {', '.join(self.all_queues)}>"
