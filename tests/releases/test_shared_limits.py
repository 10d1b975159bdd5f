"""Workers of the latest release and of the checkout keep a limit together, also if they are killed or frozen."""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from typing import NamedTuple

import pytest
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from tests.releases.limited_worker import AT_ONCE, LEASE, Base, Effect, export, mail, tasks
from tests.releases.versions import RELEASES, ROOT
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


Message = tasks.stores.queue("default").Message


class Run(NamedTuple):
    id: int
    attempt: int
    pid: int
    limits: tuple[str, ...]


class Deployment:
    """Worker processes, a backlog that keeps their limits reached, and the most calls seen under each limit."""

    def __init__(self, engine, directory):
        self.engine = engine
        self.directory = directory
        self.processes = []
        self.sent = []
        self.most = Counter()

    def start(self, site):
        url = self.engine.url.render_as_string(hide_password=False)
        environment = {**os.environ, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}"}
        command = [sys.executable, "-m", "tests.releases.limited_worker", url]
        process = subprocess.Popen(command, cwd=self.directory, env=environment)
        self.processes.append(process)
        self.watch_until((self.directory / f"ready {process.pid}").exists)
        return process

    def runs(self):
        names = (path.name.split() for path in self.directory.glob("run *"))
        return {Run(int(id), int(attempt), int(pid), tuple(limits.split(","))) for _, id, attempt, pid, limits in names}

    def backlog(self):
        with Session(self.engine) as session:
            return session.scalar(select(func.count(Message.id)))

    def observe(self):
        """Count the runs that had their lease at the moment of a query."""
        before = self.runs()
        with Session(self.engine) as session:
            leased = set(session.execute(select(Message.id, Message.attempt).where(Message.state == "in flight")))
        throughout = before & self.runs()
        self.most |= Counter(limit for run in throughout if (run.id, run.attempt) in leased for limit in run.limits)

    def watch_until(self, condition):
        def is_over():
            self.observe()
            return condition()

        wait_until(is_over)

    def fill_up(self):
        if self.backlog() < 40:
            self.sent += export.send_many(self.engine, [{}] * 20)
            self.sent += mail.send_many(self.engine, [{"customer": number // 3 % 2} for number in range(30)])

    def wait_for_run(self, process):
        def has_run():
            self.fill_up()
            return any(run.pid == process.pid for run in self.runs())

        self.watch_until(has_run)

    def freeze(self, process):
        self.wait_for_run(process)
        process.send_signal(signal.SIGSTOP)
        thaws_at = time.monotonic() + 2 * LEASE
        self.watch_until(lambda: time.monotonic() > thaws_at)
        process.send_signal(signal.SIGCONT)

    def kill(self, process):
        self.wait_for_run(process)
        process.kill()

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()


@pytest.mark.exhaustive_if(empty_engine="postgresql")
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no signal that freezes a process")
@pytest.mark.parametrize("release", RELEASES[-1:], indirect=True)
def test_calls_with_a_lease_never_exceed_a_limit_and_take_effect_once(
    release_site, checkout_site, empty_engine, tmp_path
):
    if empty_engine.name == "sqlite":
        with empty_engine.connect() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")  # a frozen writer must not block the observer
    Base.metadata.create_all(empty_engine)
    deployment = Deployment(empty_engine, tmp_path)
    try:
        old, new, other = map(deployment.start, (release_site, checkout_site, checkout_site))
        deployment.freeze(new)
        deployment.freeze(old)
        deployment.kill(other)
        deployment.start(checkout_site)
        deployment.kill(old)
        deployment.start(release_site)
        deployment.freeze(new)
        deployment.watch_until(lambda: not deployment.backlog())
    finally:
        deployment.close()

    assert deployment.most <= Counter(AT_ONCE)
    assert deployment.most["exports"] == AT_ONCE["exports"]
    with Session(empty_engine) as session:
        assert sorted(session.scalars(select(Effect.ref))) == sorted(sent.ref for sent in deployment.sent)
