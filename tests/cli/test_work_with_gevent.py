"""`qstore work` imports qstore first. Then the application's module calls gevent's `patch_all()`."""

import signal
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.slow


APPLICATION = """
from gevent import monkey

monkey.patch_all()

import asyncio, time

from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.orm import Session, sessionmaker

import qstore

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])
engine = create_engine({url!r})


@tasks.task(every=1)
def tick() -> None:
    for queue in tasks.all_queues * 2:
        slow.options(queue=queue, group=str(time.time()) if queue == "ordered" else None).send(engine)


@tasks.task
def slow(session: Session) -> None:
    session.execute(text("SELECT 1"))
    time.sleep(0.1)  # on SQLite, the other greenlets run while this one has the write lock
    assert asyncio._get_running_loop() is None
    print("done!", flush=True)


metadata.create_all(engine)
worker = tasks.worker(sessionmaker(engine), concurrency=2)
"""

OPENED = """
from gevent import monkey

monkey.patch_all()

import time

import qstore

queue = qstore.LocalQueueRepository.open({url!r})


def handle(message):
    time.sleep(0.1)
    queue.send("again", delay=0.1)
    print("done!", flush=True)


queue.send_many(["a", "b"])
worker = qstore.Worker(queue, handle, concurrency=2)
"""


def work(folder, application, *options):
    """Run the worker until it has been idle in between, and stop it."""
    (folder / "shop.py").write_text(application)
    log = folder / "log"
    with log.open("w") as output:
        command = [sys.executable, "-m", "qstore", "work", "shop:worker", *options]
        worker = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        end = time.monotonic() + 30
        while log.read_text().count("done!") < 8:
            assert time.monotonic() < end, log.read_text()
            assert worker.poll() is None, log.read_text()
            time.sleep(0.05)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(timeout=9) == 0
    finally:
        worker.kill()
        worker.wait()
    said = log.read_text()
    assert "stopped" in said
    assert not any(word in said for word in ("Traceback", "WARNING", "ERROR")), said


@pytest.mark.exhaustive_if(empty_engine="postgresql")
@pytest.mark.parametrize("options", [(), ("--processes=1",)], ids=["alone", "child"])
def test_a_worker_of_tasks_runs_and_stops(empty_engine, tmp_path, options):
    url = empty_engine.url.render_as_string(hide_password=False)
    work(tmp_path, APPLICATION.format(url=url), *options)


def test_a_worker_on_a_store_that_qstore_has_opened_runs_and_stops(empty_engine, tmp_path):
    url = empty_engine.url.render_as_string(hide_password=False)
    work(tmp_path, OPENED.format(url=url if empty_engine.name == "postgresql" else str(tmp_path / "data")))
