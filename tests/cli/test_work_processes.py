"""`qstore work --processes` loses no message, and leaves no process behind."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from qstore import LocalQueueRepository
from qstore.cli.child import Report
from tests.support.marks import POSTGRESQL, exhaustive
from tests.support.systems import IS_WINDOWS, KILL, KILLED, NEW_GROUP, ask_to_stop, only_unix, runs

pytestmark = pytest.mark.slow

PATIENCE = 120 if IS_WINDOWS else 60
WAS_KILLED = f"has exited with code {KILLED}" if IS_WINDOWS else "was ended by signal 9"
without_server = pytest.mark.parametrize("place", ["sqlite"], indirect=True)
mainly_on_sqlite = pytest.mark.parametrize("place", ["sqlite", exhaustive(POSTGRESQL)], indirect=True)
"""For what the supervisor does in the same way on each database."""
"""For commands that handle no message."""

SHOP = """
import asyncio, itertools, os, signal, subprocess, sys, time
from pathlib import Path
from sqlalchemy import MetaData, create_engine
from qstore import AsyncLocalQueueRepository, AsyncWorker, LocalQueueRepository, Worker, mount

CONVERTER = "import os, time; os.makedirs(f'converters/0 {os.getpid()}'); time.sleep(100)"
numbers = itertools.count()

def note(kind, text=""):
    os.makedirs(kind, exist_ok=True)  # a file for each note, because Windows does not append atomically
    Path(kind, f"{time.time_ns()} {os.getpid()} {next(numbers)}").write_text(text)

def handle(message):
    note("began", message.payload)
    note(f"attempt {message.attempt}")
    if message.payload == "hang" and not Path("has hung").exists():
        note("has hung")
        time.sleep(3600)
    if message.payload == "convert":
        subprocess.run([sys.executable, "-c", CONVERTER])
    while message.payload == "wait" and not Path("go").exists():
        time.sleep(0.01)
    note("done", message.payload)

async def handle_async(message):
    await asyncio.to_thread(handle, message)

OPTIONS = dict(worker_id="shop", visibility=3, retry_delay=lambda attempt: 0)
for number in (signal.SIGTERM, signal.SIGINT, getattr(signal, "SIGBREAK", signal.SIGINT)):
    signal.signal(number, lambda *_: note("signals"))
note("imports")

def worker(**options):
    return Worker(LocalQueueRepository.open("data"), handle, **OPTIONS, **options)

async def async_worker(**options):
    return AsyncWorker(await AsyncLocalQueueRepository.open("data"), handle_async, **OPTIONS, **options)

def busy():
    return worker(concurrency=16)

def hasty():
    return worker(grace=0, concurrency=2)

async def async_hasty():
    return await async_worker(grace=0, concurrency=2)

def impatient():
    return worker(timeout=1)

def limits(message):
    return {"timeout": 1, "max_attempts": 1} if message.payload == "convert" else {}

def limited():
    return worker(concurrency=2, options_for=limits)

async def async_limited():
    return await async_worker(concurrency=2, options_for=limits)

async def blocking():
    async def block(message):
        handle(message)
    return AsyncWorker(await AsyncLocalQueueRepository.open("data"), block, options_for=limits, **OPTIONS)

def without_lifespan():
    return worker(lifespan=broken)

def without_tables():
    return Worker(mount(MetaData()).localqueue(create_engine("sqlite:///shop.db")), handle)

def broken():
    raise RuntimeError("no settings")

def crashing():
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))

def slow():
    time.sleep(3600)
"""


class Command:
    """The command in a process group of its own, as in a terminal."""

    def __init__(self, directory: Path, place: str, queue: LocalQueueRepository) -> None:
        self.directory, self.queue = directory, queue
        self.code = SHOP.replace('"data"', repr(place))
        (directory / "shop.py").write_text(self.code)

    def start(self, name: str, processes: int | None, *options: str) -> None:
        command = [sys.executable, "-m", "qstore", "work", f"shop:{name}", *options]
        command += [] if processes is None else [f"--processes={processes}"]
        pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
        self.process = subprocess.Popen(command, cwd=self.directory, stderr=subprocess.STDOUT, **pipes, **NEW_GROUP)
        self._lines: list[bytes] = []
        self._reader = threading.Thread(target=self._read_log, daemon=True)
        self._reader.start()

    def _read_log(self):
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.append(line)

    def occupy(self, name: str, processes: int) -> None:
        """Start the command, and wait until each process is in a handler."""
        for _ in range(processes):
            self.queue.send("wait")
        self.start(name, processes)
        self.until(lambda: len(set(self.pids("began"))) == processes)

    def release(self) -> None:
        (self.directory / "go").touch()

    def end(self) -> int:
        """Return the exit code when all processes have ended. Each of them keeps the pipe of stdout open."""
        self._reader.join(PATIENCE)
        assert not self._reader.is_alive(), self.log
        with self.process:  # closes the pipes
            pass
        return self.process.returncode

    def pids(self, kind: str) -> list[int]:
        """Return the processes that have noted something."""
        return [int(path.name.split()[1]) for path in sorted((self.directory / kind).glob("*"))]

    @property
    def log(self) -> str:
        return b"".join(self._lines).decode()

    def until(self, holds: Callable[[], object]) -> None:
        ends = time.monotonic() + PATIENCE
        while not holds():
            assert time.monotonic() < ends, self.log
            time.sleep(0.02)

    def assert_is_done(self, messages: int) -> None:
        assert len(self.pids("done")) == messages, self.log
        assert self.queue.purge() == 0


@pytest.fixture
def command(tmp_path: Path, place: str) -> Iterator[Command]:
    with LocalQueueRepository.open(place) as queue:
        command = Command(tmp_path, place, queue)
        yield command
        command.release()
        if command.process.poll() is None:
            ask_to_stop(command.process)
        command.end()


@pytest.mark.exhaustive_if(place="sqlite")
def test_killed_child_is_replaced_and_sigterm_stops_all(command: Command) -> None:
    command.occupy("worker", 4)
    for number in range(1, 5):
        assert f"started worker shop-{number}:" in command.log
    killed = command.pids("began")[0]
    os.kill(killed, KILL)
    command.until(lambda: len(set(command.pids("began"))) == 5)  # only the new process is free for the message
    ask_to_stop(command.process)
    command.release()
    assert command.end() == 0
    command.assert_is_done(4)
    assert f"process {killed} {WAS_KILLED}" in command.log
    assert sorted(command.pids("signals")) == sorted(set(command.pids("imports")) - {killed})


@pytest.mark.timing
@pytest.mark.parametrize(("name", "number"), [("worker", signal.SIGINT), ("async_worker", signal.SIGTERM)])
@only_unix("SIGTERM from another process")
@mainly_on_sqlite
def test_signal_to_all_processes_counts_once(command: Command, name: str, number: int) -> None:
    """systemd does this when it stops a service."""
    command.occupy(name, 2)
    for pid in (command.process.pid, *command.pids("imports")):
        os.kill(pid, number)
    time.sleep(0.5)  # for the parent to pass the signal on, while the handlers run
    command.release()
    assert command.end() == 0
    command.assert_is_done(2)
    assert sorted(command.pids("signals")) == sorted(command.pids("imports"))


@pytest.mark.exhaustive_if(place="emptied postgresql")
@only_unix("SIGTERM from another process")
def test_second_signal_ends_all_at_once(command: Command) -> None:
    command.occupy("worker", 2)
    command.process.send_signal(signal.SIGINT)
    command.process.send_signal(signal.SIGTERM)
    assert command.end() in (-signal.SIGTERM, -signal.SIGINT)
    assert "stopped worker" not in command.log
    assert command.queue.purge() == 2


@pytest.mark.exhaustive_if(place="emptied postgresql")
def test_children_of_a_killed_parent_finish_their_messages_and_end(command: Command) -> None:
    command.occupy("worker", 4)
    command.process.kill()
    command.process.wait()
    command.release()
    command.end()
    command.assert_is_done(4)
    assert command.log.count("stopped worker") == 4


@without_server
def test_child_that_is_still_loading_ends_with_its_parent(command: Command) -> None:
    command.start("slow", 4)
    command.until(lambda: command.pids("imports"))
    command.process.kill()
    assert command.end() != 0


@pytest.mark.exhaustive_if(place="emptied postgresql")
@pytest.mark.parametrize(("processes", "concurrency"), [exhaustive(pytest.param(4, 1)), (1, 2)])
def test_process_whose_handler_never_returns_is_replaced(command: Command, processes: int, concurrency: int) -> None:
    for payload in ["hang", "one", "two"]:
        command.queue.send(payload)
    command.start("impatient", processes, f"--concurrency={concurrency}")
    command.until(lambda: len(command.pids("imports")) > processes and len(command.pids("done")) == 3)
    command.until(lambda: not runs(command.pids("has hung")[0]))
    ask_to_stop(command.process)
    assert command.end() == 0
    command.assert_is_done(3)


@pytest.mark.exhaustive_if(name="without_lifespan")
@without_server
@pytest.mark.parametrize(
    ("name", "code", "reason"),
    [
        ("wroker", 2, "shop has no worker 'wroker'"),
        ("broken", 1, "RuntimeError: no settings"),
        ("without_lifespan", 1, "RuntimeError: no settings"),
        pytest.param("crashing", 1, f"{WAS_KILLED} before its worker had started", marks=only_unix("exit by a signal")),
    ],
)
def test_application_that_cannot_be_loaded_ends_the_command(
    command: Command, name: str, code: int, reason: str
) -> None:
    command.start(name, 4)
    assert command.end() == code
    assert command.log.count(reason) == 1


@pytest.mark.exhaustive_if(name="async_limited")
@pytest.mark.parametrize("name", ["limited", "async_limited"])
@mainly_on_sqlite
def test_timeout_starts_the_replacement_at_once_and_ends_threads_and_programs(command: Command, name: str) -> None:
    command.occupy(name, 1)
    command.queue.send("convert")
    command.until(lambda: "started worker shop-2:" in command.log)
    command.queue.send("quick")
    command.until(lambda: command.pids("done"))
    command.release()
    command.until(lambda: not runs(command.pids("began")[0]) and not runs(command.pids("converters")[0]))
    ask_to_stop(command.process)
    assert command.end() == 0
    command.assert_is_done(2)
    assert len(command.pids("attempt 1")) == len(command.pids("began")) == 3


@mainly_on_sqlite
def test_handler_that_blocks_the_event_loop_ends_after_its_timeout(command: Command) -> None:
    command.queue.send("convert")
    command.start("blocking", 1)
    command.until(lambda: len(command.pids("imports")) == 2)
    command.until(lambda: not runs(command.pids("converters")[0]))
    assert "is blocked beyond the timeout" in command.log


def test_children_report_in_the_words_that_a_supervisor_of_an_earlier_release_knows() -> None:
    assert set(Report) >= {"loaded", "started", "cannot_start", "patience", "retiring"}


def test_programs_end_if_parent_and_child_are_killed(command: Command) -> None:
    command.queue.send("convert")
    command.start("worker", 1)
    command.until(lambda: command.pids("converters"))
    command.process.kill()
    command.process.wait()
    os.kill(command.pids("began")[0], KILL)
    command.until(lambda: not runs(command.pids("converters")[0]))
    command.end()


@without_server
def test_missing_tables_end_the_command(command: Command) -> None:
    command.start("without_tables", 2)
    assert command.end() == 2
    assert "Run your migrations" in command.log


@mainly_on_sqlite
def test_replacement_that_cannot_be_loaded_is_tried_three_times(command: Command) -> None:
    command.occupy("worker", 1)
    (command.directory / "shop.py").write_text("raise RuntimeError('half deployed')")
    os.kill(command.pids("began")[0], KILL)
    assert command.end() == 1
    assert command.log.count("RuntimeError: half deployed") == 3


@pytest.mark.exhaustive_if(name="async_worker")
@pytest.mark.parametrize("name", ["worker", "async_worker"])
@mainly_on_sqlite
def test_max_messages_replaces_the_process_without_an_attempt_or_a_warning(command: Command, name: str) -> None:
    command.queue.send_many(["quick"] * 7)
    command.start(name, None, "--max-messages=3")
    command.until(lambda: len(command.pids("done")) == 7)
    ask_to_stop(command.process)
    assert command.end() == 0
    command.assert_is_done(7)
    assert list(Counter(command.pids("attempt 1")).values()) == [3, 3, 1]
    assert command.log.count("has reached --max-messages") == 2
    assert "WARNING" not in command.log


def test_max_messages_counts_the_batches_of_all_threads(command: Command) -> None:
    command.queue.send_many(["quick"] * 1000)
    command.start("busy", None, "--max-messages=400")
    command.until(lambda: "has reached --max-messages" in command.log)
    done = command.pids("done")
    assert done.count(done[0]) <= 400 + 16


@pytest.mark.exhaustive_if(name="hasty")
@pytest.mark.parametrize("name", ["hasty", "async_hasty"])
@mainly_on_sqlite
def test_max_messages_lets_handlers_finish_beyond_grace(command: Command, name: str) -> None:
    command.queue.send("wait")
    command.start(name, 1, "--max-messages=1")
    command.until(lambda: command.pids("began"))
    command.queue.send_many(["quick"] * 2)
    command.until(lambda: command.pids("done"))
    command.until(lambda: command.log.count("has reached --max-messages") == 2)  # the replacement does not wait
    command.release()
    command.until(lambda: len(command.pids("done")) == 3)
    ask_to_stop(command.process)
    assert command.end() == 0
    command.assert_is_done(3)
    assert len(command.pids("attempt 1")) == 3
    assert "WARNING" not in command.log


@pytest.mark.exhaustive_if(name="async_worker")
@pytest.mark.parametrize("name", ["worker", "async_worker"])
@mainly_on_sqlite
def test_reload_runs_the_new_code_and_waits_after_a_syntax_error(command: Command, name: str) -> None:
    source = command.directory / "shop.py"
    command.queue.send("wait")
    command.start(name, None, "--reload")
    command.until(lambda: command.pids("began"))
    source.write_text("def broken(:")
    command.until(lambda: "shop.py has changed" in command.log)
    command.release()
    command.until(lambda: "Waiting for a change" in command.log)
    assert command.log.count("SyntaxError") == 1
    source.write_text(command.code.replace('note("done"', 'note("new"'))
    command.queue.send("quick")
    command.until(lambda: command.pids("new"))
    ask_to_stop(command.process)
    assert command.end() == 0
    command.assert_is_done(1)
    assert len(command.pids("imports")) == 2  # the other files that have changed are no reason


@without_server
def test_reload_ends_at_a_signal_while_it_waits(command: Command) -> None:
    command.start("broken", 2, "--reload")
    command.until(lambda: "Waiting for a change" in command.log)
    ask_to_stop(command.process)
    assert command.end() == 0
    assert command.log.count("RuntimeError: no settings") == 1


@without_server
def test_max_messages_must_be_positive(command: Command) -> None:
    command.start("worker", None, "--max-messages=0")
    assert command.end() == 2
    assert "--max-messages: expected" in command.log
