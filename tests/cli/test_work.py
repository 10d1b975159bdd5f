"""The command `qstore work`."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import Engine

from qstore import LocalQueueRepository
from tests.support.command import refused
from tests.support.conditions import PATIENCE, wait_until
from tests.support.programs import run
from tests.support.systems import NEW_GROUP, ask_to_stop, only_unix

pytestmark = pytest.mark.slow


JOBS = """
import time
from qstore import LocalQueueRepository, Worker

queue = LocalQueueRepository.open("data")

def handle(message):
    print("handled", message.payload, flush=True)

def hang(message):
    time.sleep(3600)

worker = Worker(queue, handle)
hanging = Worker(queue, hang, timeout=0.1)

def forgetful():
    Worker(queue, handle)
"""

ONCE = """
import logging, logging.config
from qstore import AsyncLocalQueueRepository, AsyncWorker, LocalQueueRepository, Reject, Worker

def reject(worker):
    worker.stop()
    raise Reject("no such order")

def create():
    queue = LocalQueueRepository.open("data")
    queue.send("order 17")
    worker = Worker(queue, lambda message: reject(worker))
    return worker

async def create_async():
    async def handle(message):
        reject(worker)

    queue = await AsyncLocalQueueRepository.open("data")
    await queue.send("order 17")
    worker = AsyncWorker(queue, handle)
    return worker
"""

SEVERAL = """
from sqlalchemy import MetaData, create_engine
from qstore import Worker, mount

metadata, engine = MetaData(), create_engine("sqlite:///shop.db")
stores = mount(metadata, queues=["mails", "reports", "bills"])
metadata.create_all(engine)
worker = Worker.combine(
    Worker(stores.localqueue(engine, name=name), print, worker_id="shop") for name in stores.queues
)
"""

NEW_QUEUE = """
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker
from qstore import Tasks

engine = create_engine("sqlite:///albums.sqlite")
Tasks(migrated := MetaData())
migrated.create_all(engine)
worker = Tasks(MetaData(), queues=["default", "albums"]).worker(sessionmaker(engine))
"""

SHARING = """
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker
from qstore import Tasks

metadata, engine = MetaData(), create_engine("sqlite:///shop.db")
tasks = Tasks(metadata, queues=["default", "urgent", "bulk"])
metadata.create_all(engine)
sharing = {"total_concurrency": 4, "priorities": {"urgent": 1}, "concurrency": {"bulk": 2}}
worker = tasks.worker(sessionmaker(engine), worker_id="shop", **sharing)
separate = tasks.worker(sessionmaker(engine))
"""

SHOP = """
from sqlalchemy import MetaData, create_engine
from qstore import AsyncWorker, Worker, mount, open_async_engine

stores = mount(MetaData())
worker = Worker(stores.localqueue(create_engine("sqlite:///shop.db")), print)

async def handle(message):
    pass

async_worker = AsyncWorker(stores.localqueue(open_async_engine("shop.db")), handle)
"""


def on(place: str | Engine, code: str) -> str:
    """Let the code of an application use another database."""
    if isinstance(place, str):
        return code.replace('"data"', repr(place))
    url = place.url.render_as_string(hide_password=False)
    return code if place.name == "sqlite" else re.sub(r'"(sqlite:///\w+\.\w+|shop\.db)"', repr(url), code)


@pytest.fixture
def directory(tmp_path: Path, place: str) -> Path:
    (tmp_path / "jobs.py").write_text(on(place, JOBS))
    return tmp_path


def press_ctrl_c(process):
    process.send_signal(signal.SIGINT)


@pytest.mark.exhaustive_if(place="emptied postgresql")
@pytest.mark.parametrize("stop", [ask_to_stop, pytest.param(press_ctrl_c, marks=only_unix("Ctrl-C for one process"))])
def test_worker_runs_until_a_signal_and_exits_with_code_0(directory: Path, place: str, stop) -> None:
    command = [sys.executable, "-m", "qstore", "work", "jobs:worker", "--concurrency", "2"]
    with (
        subprocess.Popen(
            command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **NEW_GROUP
        ) as process,
        LocalQueueRepository.open(place) as queue,
    ):
        queue.send("one")
        assert process.stdout is not None
        assert process.stdout.readline() == "handled one\n"
        stop(process)
        _, log = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0, log
    assert "started worker" in log
    assert "stopped worker" in log


@pytest.mark.exhaustive_if(empty_engine="postgresql")
@pytest.mark.parametrize(("options", "name"), [([], "shop"), (["--processes=1"], "shop-1")])
def test_queues_can_be_chosen_and_each_gets_the_concurrency(
    tmp_path: Path, empty_engine: Engine, options: list[str], name: str
) -> None:
    (tmp_path / "shop.py").write_text(on(empty_engine, SEVERAL))
    command = [sys.executable, "-m", "qstore", "work", "shop:worker", "--queues=bills, mails", "--concurrency=3"]
    with subprocess.Popen([*command, *options], cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        line = process.stderr.readline()
        process.terminate()
        process.communicate(timeout=PATIENCE)
    assert f"worker {name}: print, 3 at a time from mails; {name}: print, 3 at a time from bills, on " in line
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("options", "urgent", "bulk"),
    [
        (["--total-concurrency=6"], "6 of 6", "2 of 6"),
        (["--total-concurrency=6", "--concurrency=5", "--processes=1"], "5 of 6", "5 of 6"),
    ],
)
def test_the_total_concurrency_can_be_replaced(tmp_path: Path, options: list[str], urgent: str, bulk: str) -> None:
    (tmp_path / "shop.py").write_text(SHARING)
    command = [sys.executable, "-m", "qstore", "work", "shop:worker", "--queues=urgent,bulk", *options]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        line = process.stderr.readline()
        process.terminate()
        process.communicate(timeout=PATIENCE)
    assert f"{urgent} at a time with priority 1 from urgent; " in line
    assert f"{bulk} at a time with priority 0 from bulk, on " in line
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["shop:worker", "--concurrency=5"], "--concurrency: expected at most the total of 4, found 5"),
        (["shop:worker", "--total-concurrency=0"], "--total-concurrency: expected"),
        (["shop:separate", "--total-concurrency=5"], "Pass total_concurrency= to tasks.worker"),
    ],
)
def test_a_concurrency_that_cannot_apply_is_refused(tmp_path: Path, arguments: list[str], error: str) -> None:
    (tmp_path / "shop.py").write_text(SHARING)
    assert error in refused("work", *arguments, cwd=tmp_path)


def test_unknown_queue_ends_the_command_and_its_processes(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SEVERAL)
    done = run("-m", "qstore", "work", "shop:worker", "--queues=mail", "--processes=2", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stderr.count("(mails, reports, bills), found 'mail'") == 1


@pytest.mark.exhaustive_if(place="emptied postgresql")
def test_worker_whose_handlers_all_hang_exits_with_an_error(directory: Path, place: str) -> None:
    with LocalQueueRepository.open(place) as queue:
        queue.send("one")
        done = run("-m", "qstore", "work", "jobs:hanging", cwd=directory, timeout=PATIENCE)
        assert done.returncode == 2, done.stderr
        assert "run longer than the timeout of 0.1 s" in done.stderr
        wait_until(queue.receive)  # it was returned to the queue, with a delay


@pytest.mark.parametrize("name", ["worker", "async_worker"])
def test_missing_tables_are_reported_in_one_line(tmp_path: Path, empty_engine: Engine, name: str) -> None:
    (tmp_path / "shop.py").write_text(on(empty_engine, SHOP))
    done = run("-m", "qstore", "work", f"shop:{name}", cwd=tmp_path)
    assert done.returncode == 2
    [line] = [line for line in done.stderr.splitlines() if " INFO " not in line]
    assert line.startswith("qstore work: ")
    assert "Run your migrations" in line


def test_a_queue_of_tasks_without_tables_is_reported_without_a_traceback(tmp_path: Path, empty_engine: Engine) -> None:
    (tmp_path / "albums.py").write_text(on(empty_engine, NEW_QUEUE))
    done = run("-m", "qstore", "work", "albums:worker", cwd=tmp_path)
    assert (done.returncode, "Traceback" in done.stderr) == (2, False)
    assert "env.py" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("jobs", "expected MODULE:WORKER"),
        ("nothing:worker", "there is no module nothing"),
        ("jobs:wroker", "jobs has no worker 'wroker'; it has worker, hanging"),
        ("jobs:queue", "jobs has no worker 'queue'"),
        ("jobs:handle", "A function that returns a worker must need no arguments"),
        ("jobs:forgetful", "forgetful() has returned None, expected a Worker"),
        ("./jobs.py:worker", "found the path ./jobs.py. Write jobs:worker"),
        ("jobs.py:worker", "Write jobs:worker"),
        (".jobs:worker", "Write jobs:worker"),
        ("shop/jobs.py:worker", "Write shop.jobs:worker"),
        ("../jobs.py:worker", "Write jobs:worker, and run the command in "),
    ],
)
def test_wrong_name_of_a_worker_is_explained(directory: Path, target: str, reason: str) -> None:
    done = run("-m", "qstore", "work", target, cwd=directory)
    assert done.returncode == 2
    assert reason in " ".join(done.stderr.split())


@pytest.mark.parametrize("name", ["create", "create_async"])
def test_function_may_return_the_worker(tmp_path: Path, place: str, name: str) -> None:
    (tmp_path / "once.py").write_text(on(place, ONCE))
    done = run("-m", "qstore", "work", f"once:{name}", cwd=tmp_path, warnings_as="default")
    assert done.returncode == 0, done.stderr
    assert "INFO qstore.worker: started worker" in done.stderr
    assert "no such order" in done.stderr


LOGGING_TASK = """
import logging
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker
from qstore import Tasks

metadata, engine = MetaData(), create_engine("sqlite:///shop.db")
tasks = Tasks(metadata)

@tasks.task
def restock(product: str) -> None:
    logging.getLogger("shop").info("%s is sold out", product)
    worker.stop()

metadata.create_all(engine)
restock.send(engine, "tea")
worker = tasks.worker(sessionmaker(engine))
"""


def test_a_line_of_a_task_has_the_task_and_the_ref(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(LOGGING_TASK)
    done = run("-m", "qstore", "work", "shop:worker", cwd=tmp_path, warnings_as="default")
    assert done.returncode == 0, done.stderr
    assert "INFO shop [restock default:1]: tea is sold out" in done.stderr
    assert "INFO qstore.worker: started worker" in done.stderr


@pytest.mark.parametrize(
    "code",
    [
        "logging.basicConfig(filename='log'); worker = create()",
        "def worker(): logging.basicConfig(filename='log'); return create()",
        "logging.getLogger('qstore').addHandler(logging.FileHandler('log')); worker = create()",
        """logging.config.dictConfig({
            "version": 1,
            "handlers": {"file": {"class": "logging.FileHandler", "filename": "log"}},
            "root": {"handlers": ["file"]},
        }); worker = create()""",
    ],
    ids=["at import", "in the function", "only for qstore", "dictConfig"],
)
def test_logging_of_the_application_is_left_alone(tmp_path: Path, code: str) -> None:
    (tmp_path / "once.py").write_text(ONCE + code)
    done = run("-m", "qstore", "work", "once:worker", cwd=tmp_path, warnings_as="default")
    assert done.returncode == 0, done.stderr
    assert "no such order" not in done.stderr
    log = (tmp_path / "log").read_text()
    assert "no such order" in log
    assert "started worker" not in log  # the level is still WARNING
