"""One application with each engine of the section `workflows`. Each step, child and link notes when it ran."""

import threading
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

from sqlalchemy import URL, MetaData
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from tests.benchmarks.models import Row
from tests.benchmarks.server_peers import conninfo
from tests.benchmarks.task_queues import Application
from tests.support import postgres

__all__ = ["NOTES", "Absurd", "Dbos", "Qstore"]

THREADS, CHILDREN, SLEEP = 8, 100, 0.02
NOTES = {"steps": 10, "rows": 10, "sleeps": 1000, "fan-out": CHILDREN + 2, "link": 1}
"""How many times a call of each kind notes. The links of one `send` form a chain."""

Step = Callable[[str], object]


def _workflow(kind: str, step: Step, row: Step, sleep: Step, fan_out: Callable[[], None]) -> None:
    if kind == "fan-out":
        step("first")
        fan_out()
        step("last")
        return
    for number in range(NOTES[kind]):
        if kind == "sleeps" and number % 10 == 5:
            sleep(f"sleep {number}")
        (row if kind == "rows" else step)(f"step {number}")


class Qstore(Application):
    """A row commits with its checkpoint."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)

        def child() -> None:
            self.note_call()

        def row(session: Session) -> None:
            session.add(Row(number=1))
            self.note_call()

        def flow(session: Session, kind: str) -> None:
            _workflow(
                kind,
                lambda name: steps.run(name, self.note_call),
                lambda name: steps.run(name, row, session),
                lambda name: steps.sleep(name, SLEEP),
                lambda: steps.wait_for("all", steps.run("send", self._child.send_many, session, [{}] * CHILDREN)),
            )

        self._metadata = MetaData()
        self._tasks = qstore.Tasks(self._metadata)
        self._child: Any = self._tasks.task(child)
        self._flow = self._tasks.task(atomic=False)(flow)

    def install(self) -> None:
        self._metadata.create_all(self.engine)

    def send(self, session: Session, task: str, calls: int) -> None:
        if task != "link":
            self._flow.send_many(session, [{"kind": task}] * calls)
            return
        sent = self._child.send(session)
        for _ in range(calls - 1):
            sent = self._child.options(after=sent).send(session)

    def work(self) -> None:
        self._tasks.worker(self.sessions, concurrency=THREADS).run()


class Dbos(Application):
    """Each workflow has a thread, also while it waits. A link waits for an event of the previous link."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)
        self._module, self._address = import_module("dbos"), url.render_as_string(hide_password=False)

    def install(self) -> None:
        dbos = self._configured()
        dbos.launch()
        dbos.destroy()
        self._client = self._module.DBOSClient(system_database_url=self._address)

    def send(self, session: Session, task: str, calls: int) -> None:
        previous = None
        for _ in range(calls):
            name, argument = ("link", previous) if task == "link" else ("flow", task)
            options = {"workflow_name": name, "queue_name": "default", "workflow_id": (previous := str(uuid4()))}
            self._client.enqueue_in_transaction(session, options, argument)

    def work(self) -> None:
        dbos, source = self._configured(), self._module.SQLAlchemyDatasource.create(self._address)

        def note(_name: str = "") -> None:
            self.note_call()

        def add_row(_name: str) -> None:
            source.sql_session().add(Row(number=1))
            note()

        def fan_out() -> None:
            for handle in [dbos.enqueue_workflow("default", child, "") for _ in range(CHILDREN)]:
                handle.get_result()

        def link(previous: str | None) -> None:
            if previous:
                dbos.get_event(previous, "end")
            note()
            dbos.set_event("end", 1)

        step, row = dbos.step(name="step")(note), source.transaction(name="row")(add_row)
        child = dbos.workflow(name="child")(lambda _: note())
        dbos.workflow(name="link")(link)
        dbos.workflow(name="flow")(lambda kind: _workflow(kind, step, row, lambda _: dbos.sleep(SLEEP), fan_out))
        dbos.launch()
        dbos.register_queue("default")
        threading.Event().wait()

    def close(self) -> None:
        self._client.destroy()
        super().close()

    def _configured(self) -> Any:
        config = {"name": "race", "application_version": "1", "log_level": "ERROR"}
        self._module.DBOS(config=config | {"system_database_url": self._address})
        return self._module.DBOS


class Absurd(Application):
    """A row commits apart from its checkpoint. A task can wait only for children in another queue."""

    def __init__(self, url: URL, directory: Path) -> None:
        super().__init__(url, directory)
        client = import_module("absurd_sdk").Absurd
        self._flows, self._children = client(conninfo(url), "flows"), client(conninfo(url), "children")
        self._flows.register_task("flow")(self._flow)
        self._flows.register_task("link")(self._link)
        self._children.register_task("child")(lambda *_: self.note_call())

    def install(self) -> None:
        with postgres.connect(self.url) as connection:
            connection.execute(import_module("absurdctl").BUNDLED_SCHEMA_SQL)
        self._flows.create_queue()
        self._children.create_queue()

    def send(self, session: Session, task: str, calls: int) -> None:
        chain = str(uuid4())
        for number in reversed(range(calls)):  # so that each link has to wait
            self._flows.spawn(*(("link", [chain, number]) if task == "link" else ("flow", task)))

    def work(self) -> None:
        threading.Thread(target=self._children.start_worker, kwargs={"concurrency": THREADS}).start()
        self._flows.start_worker(concurrency=THREADS)

    def close(self) -> None:
        self._flows.close()
        self._children.close()
        super().close()

    def _flow(self, kind: str, context: Any) -> None:
        def send() -> list[str]:
            return [str(self._children.spawn("child", {})["task_id"]) for _ in range(CHILDREN)]

        def fan_out() -> None:
            for child in context.step("send", send):
                context.await_task_result(child, "children")

        _workflow(
            kind,
            lambda name: context.step(name, self.note_call),
            lambda name: context.step(name, self._add_row),
            lambda name: context.sleep_for(name, SLEEP),
            fan_out,
        )

    def _link(self, arguments: tuple[str, int], context: Any) -> None:
        chain, number = arguments
        if number:
            context.await_event(f"{chain} {number - 1}")
        self.note_call()
        context.emit_event(f"{chain} {number}")
