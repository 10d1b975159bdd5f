"""Finds the stored calls and schedules that the current code cannot read. It calls no task."""

import json
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any, Literal, NamedTuple, overload

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.calls.locations import MountedLocation
from qstore.calls.scanning import PAGE, MountScan, Page
from qstore.calls.schedules import paging
from qstore.calls.schedules.keys import ScheduleId
from qstore.calls.schedules.stored import Record
from qstore.calls.stored import StoredCall
from qstore.errors import InvalidInput, QstoreError
from qstore.localkv.keys import scan_after
from qstore.stores import LOCALKV, TRANSPORT
from qstore.tasks.binds import read_on_bind
from qstore.tasks.defining.task import Catalog, Task
from qstore.tasks.running.call import DetachedAttempt, RunningCall
from qstore.tasks.sending.scheduling import TASK_NAMES
from qstore.tasks.testing.running import DEFAULT_POLICY
from qstore.worker.outcomes import describe

EXAMPLES = 5

Kind = Literal["call", "dead", "schedule"]


@dataclass(slots=True)
class Unreadable:
    """Stored calls or schedules that the code cannot read for the same reason. `Tasks.unreadable` lists them.

    Attributes:
        task: The name under which they are stored, which can be a former name.
        queue: The name of their queue.
        kind: `"call"` for unfinished calls, `"dead"` for dead calls, or `"schedule"` for schedules made at run time.
        problem: The worker's message for the first of them.
        count: Their number.
        examples: The refs of up to five calls, or the keys of up to five schedules.
    """

    task: str
    queue: str
    kind: Kind
    problem: str
    count: int
    examples: list[str]


class Cause(Enum):
    """The part of the code that does not fit. It decides the remedy."""

    TASK = auto()
    QUEUE = auto()
    AWAITED_QUEUE = auto()
    WORKER = auto()
    ARGUMENTS = auto()
    SCHEDULE = auto()


class WorkerKind(NamedTuple):
    """The settings of a worker that decide which tasks it can run."""

    is_async: bool
    has_around: bool


class _Problem(NamedTuple):
    cause: Cause
    message: str
    argument: str = ""


class Finding(NamedTuple):
    """An entry of the result, with its cause."""

    entry: Unreadable
    cause: Cause


@dataclass(slots=True)
class Report:
    """The findings of a check, and how much it has read."""

    schema: str | None = None
    calls: int = 0
    calls_with_steps: int = 0
    schedules: int = 0
    foreign_calls: Counter[str] = field(default_factory=Counter)
    """By undeclared queue, the calls of unknown tasks. They can belong to another application."""
    _findings: dict[object, Finding] = field(default_factory=dict)

    @property
    def findings(self) -> list[Finding]:
        """One finding for each task, queue, kind and argument."""
        return list(self._findings.values())

    def add(self, task: str, queue: str, kind: Kind, example: str, problem: _Problem) -> None:
        """Count a call or a schedule that cannot be read."""
        key = task, queue, kind, problem.cause, problem.argument
        if key not in self._findings:
            self._findings[key] = Finding(Unreadable(task, queue, kind, problem.message, 0, []), problem.cause)
        entry = self._findings[key].entry
        entry.count += 1
        if len(entry.examples) < EXAMPLES:
            entry.examples.append(example)


class StoredCallCheck(Catalog):
    """The base class of `Tasks` that compares its code with the stored calls."""

    @overload
    def unreadable(self, bind: Bind, queues: Iterable[str] | None = None) -> list[Unreadable]: ...
    @overload
    def unreadable(
        self, bind: AsyncBind, queues: Iterable[str] | None = None
    ) -> Coroutine[Any, Any, list[Unreadable]]: ...
    def unreadable(self, bind: Any, queues: Iterable[str] | None = None) -> Any:
        """List the stored calls and schedules that this code cannot read. Call it after all tasks are imported.

        It decodes all unfinished calls, dead calls and run-time schedules as a worker would, and so runs your
        validators. It skips calls that have passed their deadline, and does not check stored steps. It calls no task,
        and writes and locks nothing.

        Args:
            bind: An engine, a `sessionmaker`, a session or a connection. With an async one, await the result.
            queues: The names of the queues to read. By default, all. A queue without tables counts as empty. The result
                always includes the calls of these tasks in queues that the code no longer declares. A call that waits
                for a call of such a queue is listed too.

        Returns:
            One entry for each task, queue, kind and argument with a problem.

        Raises:
            FormatError: The database has no table of these stores, and so is probably the wrong one.

        Example:
            ```python
            for entry in tasks.unreadable(engine):
                print(entry.count, entry.kind, entry.task, entry.problem)
            ```
        """
        names = self.check_queues(queues)

        def find(sync_bind: Bind) -> list[Unreadable]:
            report = Check(self, sync_bind, names).run()
            return [finding.entry for finding in report.findings]

        return read_on_bind(bind, self.stores.naming, find)


class Check:
    """One comparison of the tasks with a database. Without `worker`, each task is assumed to get a worker that fits."""

    def __init__(self, tasks: Catalog, bind: Bind, queues: Sequence[str], worker: WorkerKind | None = None) -> None:
        self._tasks = tasks
        self._bind = bind
        self._queues = queues
        self._worker = worker
        self._stores = tasks.call_stores(bind)
        self._attempt = DetachedAttempt(DEFAULT_POLICY, 1)
        self._report = Report()

    def run(self, on_page: Callable[[Report], object] | None = None) -> Report:
        """Read all calls and schedules."""
        mounted = self._tasks.stores
        scan = MountScan(self._bind, mounted.naming, self._tasks.clock)
        self._report.schema = scan.schema
        declared = [scan.queue(name, mounted.queue(name).store) for name in self._queues]
        for queue in (*declared, *scan.undeclared_queues()):
            problem_of = self._problem_of_call if queue in declared else partial(self._problem_of_queue, queue)
            for page in scan.pages(queue):
                self._check_page(page, problem_of)
                if on_page is not None:
                    on_page(self._report)
        if scan.has_table(mounted.naming, LOCALKV.name, "kv"):
            read_keys = partial(scan_after, self._tasks.localkv(self._bind))
            for id, value in paging.records(read_keys, None, "", PAGE, None):
                self._check_schedule(id, value)
        return self._report

    def _check_page(self, page: Page, problem_of: Callable[[StoredCall], _Problem | None]) -> None:
        self._report.calls += len(page.calls)
        self._report.calls_with_steps += len(page.begun)
        for call in page.calls:
            problem = problem_of(call) or self._problem_of_wait(call, page.awaited_queues.get(call.id, ()))
            if problem is not None and not page.has_expired(call):
                self._report.add(call.task, call.queue, "dead" if page.are_dead else "call", call.ref, problem)

    def _check_schedule(self, id: ScheduleId, value: bytes) -> None:
        """The localkv has the schedules of all queues of the mount. A tick goes to the queue that its task has now."""
        task = self._tasks.lookup(id.task)
        if task is not None:
            queue = task.queue
        elif id.task in TASK_NAMES.get(self._tasks.stores, ()):  # another `Tasks` of the mount has the task
            return
        else:
            queue = _stored_queue(id, value) or self._queues[0]
        if queue not in self._queues:
            return
        self._report.schedules += 1
        problem = self._problem_of_schedule(task, id, value)
        if problem is not None:
            self._report.add(id.task, queue, "schedule", id.key, problem)

    def _problem_of_schedule(self, task: Task[..., Any] | None, id: ScheduleId, value: bytes) -> _Problem | None:
        try:
            record = Record.read(id, value)
            problem = self._problem_of_call(StoredCall(record.queue, 0, id.task, record.message))
            if task is not None and problem is None:
                task.with_current_options(record)
        except Exception as error:  # noqa: BLE001  for the group, a tick runs the validators again
            return _Problem(Cause.SCHEDULE, str(error))
        return problem

    def _problem_of_queue(self, queue: MountedLocation, call: StoredCall) -> _Problem | None:
        if call.task not in TASK_NAMES.get(self._tasks.stores, ()):
            self._report.foreign_calls[queue.name] += 1
        if self._tasks.lookup(call.task) is None:
            return None
        option = "ordered_queues" if queue.store == TRANSPORT.name else "queues"
        message = f"no worker reads its tables, because {queue.name!r} is no longer in {option}="
        if queue.name in self._tasks.all_queues:
            message += ". Do not cancel it with this code, for which its ref names a call in the new tables"
        return _Problem(Cause.QUEUE, message)

    def _problem_of_wait(self, call: StoredCall, awaited_queues: Sequence[str]) -> _Problem | None:
        """A worker cannot see whether a call has ended in a queue that it does not know."""
        declared = self._tasks.all_queues
        unknown = [name for name in awaited_queues if name not in declared]
        if not unknown or call.queue not in declared:
            return None
        message = f"it would wait for ever for a call of the queue {unknown[0]!r}, which the code no longer declares"
        return _Problem(Cause.AWAITED_QUEUE, message, unknown[0])

    def _problem_of_call(self, call: StoredCall) -> _Problem | None:
        task = self._tasks.lookup(call.task)
        is_async, has_around = self._worker or (task is not None and task.is_async, True)
        try:
            RunningCall.read(task, call, self._stores, self._attempt, is_async=is_async, has_around=has_around)
        except Exception as error:  # noqa: BLE001  a validator can raise anything
            if task is None:
                return _Problem(Cause.TASK, str(error))
            if not isinstance(error, InvalidInput):
                return _Problem(Cause.ARGUMENTS, describe(error), _failing_argument(task, call))
            lacks_around = task.parameters.takes_context and error.field == "around"
            if lacks_around or task.session_mismatch(is_async=is_async):
                return _Problem(Cause.WORKER, str(error))
            is_about_names = error.field == "arguments"  # only the message then says which argument it is
            return _Problem(Cause.ARGUMENTS, str(error), str(error) if is_about_names else error.field)
        return None


def _failing_argument(task: Task[..., Any], call: StoredCall) -> str:
    """Return the name of the argument whose validator has raised an exception that pydantic does not wrap."""
    for name, value in call.arguments.items():
        try:
            task.parameters.decode_value(name, json.dumps(value))
        except Exception:  # noqa: BLE001  the caller reports it
            return str(name)
    return ""


def _stored_queue(id: ScheduleId, value: bytes) -> str | None:
    """Return the queue in the record of a schedule. None if the record is malformed."""
    try:
        return Record.read(id, value).queue
    except QstoreError:
        return None
