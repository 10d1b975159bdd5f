"""The differences between operating systems: code pages, paths, event loops, clocks and file locks."""

import _thread
import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing
from sqlite3 import connect

import pytest
from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import qstore
from qstore import AsyncLocalQueueRepository, BackendUnsupported, Event, LocalKvRepository, LocalQueueRepository
from qstore.backends.database import database
from qstore.backends.sqlite import byte_locks
from qstore.backends.sqlite.lock_queue import LockQueue
from qstore.common import shell
from tests.support.command import lines
from tests.support.host_revisions import Revisions
from tests.support.processes import children
from tests.support.systems import IS_WINDOWS, only_windows

NAME = "Łukasz 山田"

TICK = 1 / 64
"""Seconds between two changes of a coarse clock."""


def run_in_default_loop(coroutine):
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # conftest.py changes only `asyncio.run`
        return runner.run(coroutine)


def output_of(*arguments, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONIOENCODING"} | variables
    command = [sys.executable, "-m", "qstore", *map(str, arguments)]
    return subprocess.run(command, env=environment, input=b"", capture_output=True, check=True).stdout


@only_windows
def test_redirected_output_is_utf8_unless_the_user_chooses_an_encoding(tmp_path):
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("Łukasz")
    assert "Łukasz".encode() in output_of("peek", tmp_path)
    assert json.loads(output_of("peek", tmp_path, "--json"))["payload"] == "Łukasz"
    assert "Łukasz".encode("cp1250") in output_of("peek", tmp_path, PYTHONIOENCODING="cp1250")


@pytest.mark.slow
def test_arguments_arrive_as_they_were_passed(tmp_path):
    payload = "100%% or $$5 for %PATH%"
    output_of("send", tmp_path, payload, "--create")
    with LocalQueueRepository.open(tmp_path) as queue:
        assert [message.payload for message in queue.receive()] == [payload]


def test_ctrl_c_ends_the_wait_for_a_message(tmp_path, monkeypatch, request):
    usual = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, usual))
    if not IS_WINDOWS:
        monkeypatch.setattr(database, "LONGEST_SLEEP", 0.2)
    ctrl_c = threading.Timer(0.5, _thread.interrupt_main)  # as on Windows, this does not interrupt a system call
    with LocalQueueRepository.open(tmp_path) as queue:
        ctrl_c.start()
        with pytest.raises(KeyboardInterrupt):
            queue.receive(wait=3600)


@pytest.mark.parametrize(
    ("argument", "quoted"),
    [(r"C:\data\shop.db", r"C:\data\shop.db"), ("My $data", "'My $data'"), ("it's \u2019", "'it''s \u2019\u2019'")],
)
def test_printed_commands_are_quoted_for_powershell(monkeypatch, argument, quoted):
    monkeypatch.setattr(shell, "IS_POWERSHELL", True)
    assert shell.quote(argument) == quoted


@pytest.mark.slow
def test_path_with_spaces_and_other_letters_works_in_each_form(tmp_path):
    directory = tmp_path / f"My {NAME} #1 100%"
    with LocalQueueRepository.open(directory / "jobs.sqlite") as queue:
        queue.send(NAME)
    file = directory / "jobs.sqlite"
    for target in (str(file), file.as_posix(), create_engine("sqlite://").url.set(database=str(file))):
        with qstore.open_view(target) as view:
            assert [message["payload"] for message in view.peek("queue")] == [NAME]
    lines("export", file, directory / f"{NAME}.jsonl", cwd=tmp_path)
    lines("import", directory / f"{NAME}.jsonl", directory / f"copy of {NAME}", cwd=tmp_path)
    with LocalQueueRepository.open(directory / f"copy of {NAME}") as queue:
        assert [message.payload for message in queue.receive()] == [NAME]


def test_alembic_of_an_application_works_in_such_a_path(tmp_path):
    directory = tmp_path / f"My {NAME}"
    directory.mkdir()
    metadata = MetaData()
    stores = qstore.mount(metadata)
    engine = create_engine(f"sqlite:///{directory / 'shop.db'}")
    revisions = Revisions(directory / "migrations", metadata)
    revisions.autogenerate(engine)
    revisions.upgrade(engine)
    revisions.check(engine)
    assert stores.localkv(engine).put("key", b"value")
    assert stores.localkv(engine).delete("key")
    revisions.downgrade(engine)
    engine.dispose()


@pytest.mark.postgresql
def test_async_store_works_in_the_default_event_loop(url):
    async def main():
        async with AsyncLocalQueueRepository.open(url.set(drivername="postgresql")) as queue:
            await queue.send("one")
            return [message.payload for message in await queue.receive()]

    assert run_in_default_loop(main()) == ["one"]


@pytest.mark.postgresql
@only_windows
@pytest.mark.parametrize("use", ["open", "engine", "session", "worker"])
def test_psycopg_in_the_default_event_loop_is_refused_with_both_remedies(url, use):
    stores = qstore.mount(MetaData())
    engine = create_async_engine(url)

    async def connect_once():
        async with engine.connect() as connection:
            await connection.execute(text("SELECT 1"))
        await engine.dispose()

    async def handle(_message):
        raise AssertionError

    async def main():
        async with asyncio.timeout(60), async_sessionmaker(engine)() as session:
            match use:
                case "open":
                    await AsyncLocalQueueRepository.open(url)
                case "worker":
                    await qstore.AsyncWorker(stores.localqueue(engine), handle).run()
                case _:
                    await stores.localqueue(engine if use == "engine" else session).send("one")

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(connect_once())  # a server that was reached once counts as one that restarts
    with pytest.raises(BackendUnsupported, match=r"postgresql\+asyncpg://.*SelectorEventLoop"):
        run_in_default_loop(main())


def test_order_holds_while_the_clock_stands_still(backend, clock):
    queue = backend.localqueue(clock=clock)
    transport = backend.transport(clock=clock)
    for number in range(5):
        queue.send(str(number))
        transport.publish("group", Event(kind=str(number)))
    assert [message.payload for message in queue.receive(5)] == list("01234")
    for number in range(5):
        lease = transport.claim("worker", 5)
        assert lease.event.kind == str(number)
        transport.ack(lease)


def test_key_and_lease_expire_at_the_first_tick_after_their_time(backend, clock):
    kv = backend.localkv(clock=clock)
    queue = backend.localqueue(clock=clock)
    kv.put("key", b"value", ttl=0.002)
    queue.send("one")
    queue.receive(visibility_timeout=0.002)
    assert (kv.get("key"), queue.receive()) == (b"value", [])
    clock.advance(TICK)
    assert kv.get("key") is None
    assert [message.attempt for message in queue.receive()] == [2]


def count_up(ready, directory):
    with LocalKvRepository.open(directory) as kv:
        ready()
        for _ in range(100):
            while not kv.compare_and_set("count", count := kv.get("count"), b"%d" % (int(count or 0) + 1)):
                time.sleep(0)


@pytest.mark.slow
def test_processes_that_write_to_one_file_lose_no_write(tmp_path):
    with LocalKvRepository.open(tmp_path) as kv, children(*[(count_up, tmp_path)] * 3) as writers:
        for writer in writers:
            writer.wait_until_ready()
        for writer in writers:
            writer.go()
        for writer in writers:
            writer.result()
        assert kv.get("count") == b"300"


def wait_first_in_line(ready, path):
    byte_locks.lock(byte_locks.open_beside(f"{path}-waiting", path), 0)
    ready()


@pytest.mark.slow
def test_writer_lets_a_waiting_process_go_first(tmp_path):
    LocalKvRepository.open(tmp_path).close()
    path = str(tmp_path / "localkv.sqlite")
    with closing(connect(path, isolation_level=None, timeout=0)) as connection, closing(LockQueue(path)) as lock:
        with children((wait_first_in_line, path)) as [other]:
            other.wait_until_ready()
            assert not lock.try_begin(connection.execute)
        assert lock.try_begin(connection.execute)
