"""An application with schedules of both kinds, for the tests of the tools."""

import json
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker
from typer.testing import CliRunner

import qstore
from qstore.calls.schedules.keys import ScheduleId
from qstore.calls.schedules.stored import StoredSchedules
from qstore.cli import app
from tests.support.cli_runner import SEPARATE_STDERR
from tests.support.conditions import wait_until

BACKUP = "qstore:schedule:my backup"


class Reports:
    """`behind`: the seconds by which new schedules are backdated."""

    def __init__(self, engine, *, behind=0, with_backup=False, **options):
        self.engine, self.behind, self.ran, metadata = engine, behind, [], MetaData()
        self.place = engine.url.render_as_string(hide_password=False)
        self.tasks = qstore.Tasks(metadata, ordered_queues=["bills"], **options)

        @self.tasks.task(name="report")
        def report(user: str = "") -> None:
            self.ran.append(user)

        @self.tasks.task(name="shop:bill", queue="bills", group="user", expires=600)
        def bill(user: str) -> None:
            self.ran.append(f"bill {user}")

        self.report, self.bill = report, bill
        if with_backup:
            self.tasks.schedule(report, name="my backup", every=3600)
        metadata.create_all(engine)

    def add(self, task, *keys):
        with self.engine.begin() as connection:
            for key in keys:
                task.schedule(connection, key, every=60, arguments={"user": key.upper()})
                if self.behind:
                    stored: Any = StoredSchedules(self.tasks.localkv(connection))
                    id, record = stored.get(ScheduleId(task.name, key))
                    stored.move({id: record.begun(self._then())}, [id.due_key(record.next_tick)])

    def _then(self):
        return datetime.now(UTC) - timedelta(seconds=self.behind)

    def schedules(self):
        return self.tasks.find_schedules(self.engine)

    def keys(self, prefix="qstore:"):
        return [key for key, _ in self.tasks.localkv(self.engine).iter_prefix(prefix)]

    @contextmanager
    def working(self):
        worker = self.tasks.worker(sessionmaker(self.engine), handle_signals=False)
        thread = threading.Thread(target=worker.run)
        thread.start()
        try:
            yield
        finally:
            worker.stop()
            thread.join()

    def work_until(self, condition):
        with self.working():
            wait_until(condition)

    def store_backup(self):
        self.work_until(lambda: self.keys("qstore:schedule-message:"))
        localkv = self.tasks.localkv(self.engine)
        state = json.loads(localkv.get(BACKUP))
        state |= {"first_seen": {state["definition"]: self._then().isoformat()}, "last_tick": None}
        localkv.put(BACKUP, json.dumps(state).encode())
        return self

    def command(self, *arguments, code=0, place=None):
        line = ["schedules", place or self.place, *arguments]
        done = CliRunner(**SEPARATE_STDERR).invoke(app, line, env={"COLUMNS": "250"})
        assert done.exit_code == code, (done.output, done.exception)
        return done

    def refusal(self, *arguments):
        error = self.command(*arguments, code=1).exception
        assert isinstance(error, qstore.InvalidInput)
        return str(error)

    def json(self, *arguments, code=0):
        return [json.loads(line) for line in self.command(*arguments, "--json", code=code).stdout.splitlines()]
