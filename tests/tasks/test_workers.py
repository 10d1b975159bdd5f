"""`tasks.worker`: one worker for several queues."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from qstore import InvalidInput
from tests.support import programs
from tests.support.application import QUEUES, Application, Note, no_statements
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


def test_a_worker_handles_all_queues_or_the_named_ones(each_app: Application) -> None:
    app = each_app
    record = app.recorder()
    for queue in QUEUES:
        record.options(queue=queue).send(app.engine, queue)
    assert app.drain(queues=["orders"]) == 1
    assert app.calls == ["orders"]
    assert app.drain() == 2


def test_drain_repeats_until_no_queue_has_work(each_app: Application) -> None:
    app = each_app

    @app.task()
    def hop(session: Session, left: int) -> None:
        if left:
            hop.options(queue=QUEUES[left % 3]).send(session, left - 1)

    hop.send(app.engine, 6)
    assert app.drain() == 7


def test_a_busy_queue_does_not_delay_another_one(each_app: Application) -> None:
    app = each_app
    record = app.recorder()
    started: list[int] = []
    finish = threading.Event()

    @app.task(queue="reports")
    def report(number: int) -> None:
        started.append(number)
        assert finish.wait(60)

    report.options().send_many(app.engine, [{"number": number} for number in range(3)])
    with app.running(concurrency={"reports": 2}):
        try:
            wait_until(lambda: len(started) == 2)
            record.send(app.engine, "mail")
            wait_until(lambda: app.calls)
            assert len(started) == 2
        finally:
            finish.set()
        wait_until(lambda: not app.waiting("reports"))


@no_statements
def test_concurrency_is_one_number_or_one_for_each_queue(app: Application) -> None:
    def of(concurrency: Any) -> list[int]:
        worker = app.tasks.worker(app.sessions, concurrency=concurrency)
        assert list(worker.queues) == list(QUEUES)
        return [settings.concurrency for settings in worker.all_settings]

    assert of(3) == [3, 3, 3]
    assert of({"reports": 4}) == [1, 4, 1]


@no_statements
def test_wrong_arguments_of_a_worker_are_refused(app: Application) -> None:
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"queues": ["mails"]}, "default.*reports.*orders"),
        ({"queues": []}, "queues"),
        ({"queues": "default"}, "queues"),
        ({"concurrency": {"mails": 2}}, "mails"),
        ({"concurrency": {"default": 0}}, "concurrency"),
        ({"visibility": -1}, "visibility"),
        ({"periodic": print}, "periodic"),
        ({"session": app.sessions}, "session: .* first argument"),
    ]
    for options, word in wrong:
        with pytest.raises(InvalidInput, match=word):
            app.tasks.worker(app.sessions, **options)
    engine: Any = app.engine
    with pytest.raises(InvalidInput, match="sessionmaker"):
        app.tasks.worker(engine)


@no_statements
def test_all_queues_of_a_worker_have_the_same_worker_id(app: Application) -> None:
    assert len({each.worker_id for each in app.tasks.worker(app.sessions, worker_id=None).all_settings}) == 1


@no_statements
def test_the_log_names_the_tasks_of_each_queue(app: Application) -> None:
    worker = app.tasks.worker(app.sessions, worker_id="w", queues=["reports", "orders"])
    assert str(worker) == "worker w: tasks, 1 at a time from reports; w: tasks, 1 at a time from orders"


@pytest.mark.parametrize("delay", [60, timedelta(minutes=1)])
def test_retry_delay_can_be_a_duration(app: Application, delay: Any) -> None:
    @app.task()
    def fail() -> None:
        raise OSError

    events: list[qstore.WorkerEvent] = []
    fail.send(app.engine)
    app.drain(retry_delay=delay, on_event=events.append)
    assert events[-1].retry_delay == 60


@no_statements
def test_periodic_functions_run_once_whichever_queues_are_chosen(app: Application) -> None:
    def note(name: str, _engine: object) -> float:
        app.calls.append(name)
        if name == "last":
            both.stop()
        return 3600

    first = app.tasks.worker(app.sessions, periodic=[partial(note, "first")], handle_signals=False)
    last = app.tasks.worker(app.sessions, queues=["default"], periodic=[partial(note, "last")])
    both = qstore.Worker.combine([first.only(["reports", "orders"]), last])
    both.run()
    assert app.calls == ["first", "last"]


@pytest.mark.parametrize("options_for", [lambda _: 1 / 0, lambda _: {"max_attempts": "many"}])
def test_a_failure_of_options_for_is_only_logged(
    each_app: Application, options_for: Any, caplog: pytest.LogCaptureFixture
) -> None:
    @each_app.task(max_attempts=1)
    def fail() -> None:
        raise OSError("of the task")

    fail.send(each_app.engine)
    each_app.drain(options_for=options_for)
    [reason] = each_app.reasons()
    assert "of the task" in reason
    assert caplog.text.count("options_for failed") == 1


@no_statements
def test_sessions_that_need_an_application_context_are_refused_with_advice(app: Application) -> None:
    class FlaskSession(Session):
        def __init__(self, **_: Any) -> None:
            raise RuntimeError("Working outside of application context.")

    with pytest.raises(InvalidInput, match=r"with app.app_context\(\).*around="):
        app.tasks.worker(scoped_session(sessionmaker(class_=FlaskSession)))


@no_statements
def test_a_task_that_a_worker_cannot_run_is_refused_when_the_worker_is_created(app: Application) -> None:
    @app.task(queue="reports")
    async def awaited() -> None: ...

    app.writer()
    with pytest.raises(InvalidInput, match="awaited"):
        app.tasks.worker(app.sessions)
    app.tasks.worker(app.sessions, queues=["default"])

    async def create() -> None:
        async with app.async_engine() as engine:
            with pytest.raises(InvalidInput, match="write"):
                app.tasks.worker(async_sessionmaker(engine))
            app.tasks.worker(async_sessionmaker(engine), queues=["reports"])

    asyncio.run(create())


def test_a_message_that_a_worker_cannot_run_is_not_acked(app: Application) -> None:
    @app.task(queue="reports")
    async def awaited() -> None: ...

    awaited.options(queue="default").send(app.engine)
    app.drain(queues=["default"])
    assert len(app.waiting()) + len(app.reasons()) == 1


def test_tasks_are_looked_up_at_delivery(app: Application) -> None:
    worker = app.tasks.worker(app.sessions)
    app.recorder().send(app.engine, "late")
    worker.drain()
    assert app.calls == ["late"]


def test_the_options_of_worker_apply(each_app: Application) -> None:
    app = each_app
    events: list[qstore.WorkerEvent] = []
    lock = threading.Lock()

    @app.task()
    def look() -> None:
        app.calls.append(lock.locked())

    look.send(app.engine)
    app.drain(on_event=events.append, around=lambda message: lock)
    assert app.calls == [True]
    assert events


def test_an_async_worker_awaits_async_tasks_and_runs_sync_ones_in_threads(app: Application) -> None:
    threads = {}

    @app.task()
    def blocking() -> None:
        threads["sync"] = threading.current_thread()

    @app.task(queue="orders")
    async def awaited(session: AsyncSession) -> None:
        threads["async"] = threading.current_thread()
        session.add(Note(text="a"))
        await blocking.send(session)

    async def run() -> None:
        async with app.async_engine() as engine, app.tasks.worker(async_sessionmaker(engine)) as worker:
            assert isinstance(worker, qstore.AsyncWorker)
            await awaited.send(engine)
            await asyncio.to_thread(wait_until, lambda: "sync" in threads)

    asyncio.run(run())
    assert threads["async"] is threading.current_thread() is not threads["sync"]
    assert threads["sync"].daemon  # as in a sync worker, a task that hangs must not keep the process from ending
    assert app.notes() == ["a"]


def test_sync_tasks_of_an_async_worker_do_not_wait_for_the_threads_of_the_event_loop(app: Application) -> None:
    together = threading.Barrier(3)

    @app.task(max_attempts=1)
    def meet() -> None:
        together.wait(10)

    async def drain() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with app.async_engine() as engine:
            await app.tasks.worker(async_sessionmaker(engine), concurrency=3).drain()

    meet.options().send_many(app.engine, [{}] * 3)
    asyncio.run(drain())
    assert (app.waiting(), app.reasons()) == ([], [])


SHOP = """
import os, signal, sqlalchemy as sa, sqlalchemy.orm as orm, qstore

class Base(orm.DeclarativeBase): pass

tasks = qstore.Tasks(Base, queues=["default", "reports"], ordered_queues=["orders"])

@tasks.task
def record(value):
    print(value, flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

engine = sa.create_engine({url!r}, poolclass=sa.NullPool)
if engine.name == "mysql":
    engine = engine.execution_options(isolation_level="READ COMMITTED")
worker = tasks.worker(orm.sessionmaker(engine))
"""


def test_qstore_work_runs_the_chosen_queues(app: Application, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP.format(url=app.engine.url.render_as_string(hide_password=False)))
    record = app.recorder()
    for queue in ("default", "reports"):
        record.options(queue=queue).send(app.engine, queue)
    done = programs.run("-m", "qstore", "work", "shop:worker", "--queues", "reports", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, "reports\n"), done.stderr
    assert (len(app.waiting()), len(app.waiting("reports"))) == (1, 0)
