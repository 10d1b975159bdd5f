"""Waiting calls, and what happens around them: lost wake-ups, signals, forks, closed loops, lost files and servers."""

import asyncio
import gc
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch
from weakref import ref

import pytest
from sqlalchemy import URL
from sqlalchemy.orm import Session

from qstore import AsyncTransportRepository, Event, FormatError, TransportRepository
from qstore.backends.database.waits import WaitingCall
from qstore.backends.database.watcher import Watcher
from tests.contract.waiting import LONG, Queue, each_queue, waits
from tests.support import postgres
from tests.support.backends import MOUNTED, Backend, HostBackend, backend_of, parameters
from tests.support.conditions import wait_until
from tests.support.marks import on_postgresql
from tests.support.systems import only_unix

EVENT = Event(kind="placed")


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


@each_queue
@pytest.mark.parametrize("kind", parameters(["opened", "host", "opened on a server", "turso"]))
def test_message_that_is_sent_between_the_empty_claim_and_the_wait_is_not_missed(
    kind: str, store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with backend_of(kind, tmp_path) as backend:
        queue, other = Queue(backend, store), Queue(backend, store)
        add = Watcher.add
        sent: list[int] = []

        def send_first(watcher: Watcher, call: WaitingCall) -> None:
            if not sent:
                sent.append(other.send())
            add(watcher, call)

        monkeypatch.setattr(Watcher, "add", send_first)
        assert queue.receive() == sent[0]


def test_other_calls_go_on_waiting_after_one_got_the_message(
    shared_backend: Backend, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_backend, "localqueue")
    waiting = [waits(queue.receive, threads) for _ in range(6)]
    received = set()
    for _ in waiting:
        sent = queue.send()
        while not (done := [each for each in waiting if each.done() and each.result() not in received]):
            time.sleep(0.001)
        received |= {each.result() for each in done}
        assert received == {*range(1, sent + 1)}


def test_waiting_call_finds_what_a_session_of_the_application_committed(
    tmp_path: Path, threads: ThreadPoolExecutor
) -> None:
    backend = HostBackend(tmp_path)
    transport = backend.transport()
    waiting = waits(lambda: transport.claim("worker", wait=LONG), threads)
    with Session(backend._engine("host")) as session:
        sent = TransportRepository(session, naming=MOUNTED).publish("group", EVENT)
        time.sleep(0.05)
        assert not waiting.done()
        session.commit()
    assert waiting.result().seq == sent
    backend.close()


class Interrupted(Exception):
    """What the signal handler raises."""


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs signals")
@only_unix("SIGALRM")
def test_signal_handler_ends_a_waiting_call_and_the_next_message_is_not_lost(tmp_path: Path) -> None:
    def interrupt(*_: object) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with TransportRepository.open(tmp_path) as transport:
            for _ in range(20):
                signal.setitimer(signal.ITIMER_REAL, 0.02)
                with pytest.raises(Interrupted):
                    transport.claim("interrupted", wait=LONG)
            sent = transport.publish("group", EVENT)
            lease = transport.claim("worker", wait=LONG)
            assert lease is not None
            assert lease.seq == sent
    finally:
        signal.signal(signal.SIGALRM, before)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@only_unix("fork")
def test_child_that_is_forked_while_a_thread_waits_can_send_the_message(
    tmp_path: Path, threads: ThreadPoolExecutor
) -> None:
    with TransportRepository.open(tmp_path) as transport:
        waiting = waits(lambda: transport.claim("worker", wait=LONG), threads)
        child = os.fork()
        if not child:
            try:
                transport.publish("group", EVENT)
                found = transport.claim("child", min_priority=4, wait=0.05)
                os._exit(0 if found is None else 2)
            finally:
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert waiting.result() is not None


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@only_unix("fork")
def test_calls_are_woken_again_after_no_thread_could_be_started_during_a_fork(
    tmp_path: Path, threads: ThreadPoolExecutor
) -> None:
    with TransportRepository.open(tmp_path / "a.db") as first, TransportRepository.open(tmp_path / "b.db") as second:
        calls = {each: waits(partial(each.claim, "worker", wait=LONG), threads) for each in (first, second)}
        with patch("_thread.start_new_thread", side_effect=RuntimeError("can't start new thread")):
            child = os.fork()
            if not child:
                os._exit(0)
        os.waitpid(child, 0)
        for transport, call in calls.items():
            assert transport.claim("another worker", wait=0.01) is None  # starts the thread
            transport.publish("group", EVENT)
            assert call.result() is not None


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*was deleted while still open:ResourceWarning")  # from psycopg
@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")  # from sqlite3
@pytest.mark.parametrize("target", ["file", on_postgresql("server")])
def test_store_that_is_dropped_after_waiting_is_collected(
    target: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    transport = TransportRepository.open(tmp_path if target == "file" else request.getfixturevalue("url"))
    assert transport.claim("worker", wait=0.05) is None
    engine = ref(transport._engine)
    del transport
    deadline = time.monotonic() + 10
    while engine() is not None and time.monotonic() < deadline:
        time.sleep(0.01)
        gc.collect()
    assert engine() is None


@only_unix("way to move or delete an open file")
def test_waiting_call_raises_the_error_if_the_file_is_replaced(tmp_path: Path, threads: ThreadPoolExecutor) -> None:
    path = tmp_path / "transport.sqlite"
    transport = TransportRepository.open(path)
    waiting = waits(lambda: transport.claim("worker", wait=LONG), threads)
    path.rename(tmp_path / "elsewhere.sqlite")
    with pytest.raises(FormatError, match=r"replaced|deleted|moved"):
        waiting.result()
    transport.close()


@pytest.mark.timing
def test_closed_event_loop_does_not_stop_the_other_waiting_calls(tmp_path: Path, threads: ThreadPoolExecutor) -> None:
    with TransportRepository.open(tmp_path) as transport:
        loop = asyncio.new_event_loop()
        opened: AsyncTransportRepository = loop.run_until_complete(_opened(tmp_path))
        abandoned = loop.create_task(opened.claim("abandoned", wait=LONG))
        loop.run_until_complete(asyncio.sleep(0.1))
        loop.stop()
        loop.close()
        waiting = waits(lambda: transport.claim("worker", wait=LONG), threads)
        sent = transport.publish("group", EVENT)
        assert waiting.result().seq == sent
        assert not abandoned.done()
        abandoned._log_destroy_pending = False  # type: ignore[attr-defined]  # asyncio has no other way
        asyncio.run(opened.close())  # otherwise its watcher goes on polling in later tests


async def _opened(path: Path) -> AsyncTransportRepository:
    return await AsyncTransportRepository.open(path)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["file", on_postgresql("server")])
def test_cancelled_waits_leave_no_message_in_flight(
    target: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    async def main(place: Path | URL) -> None:
        async with AsyncTransportRepository.open(place) as transport:
            taken = []

            async def wait(number: int) -> None:
                try:
                    async with asyncio.timeout(0.0005 * (number % 40)):
                        taken.append(await transport.claim("worker", 3600, wait=LONG))
                except TimeoutError:
                    return

            for batch in range(10):
                waiting = [asyncio.ensure_future(wait(number)) for number in range(100)]
                await transport.publish_many([(f"{batch} {number}", EVENT) for number in range(5)])
                await asyncio.gather(*waiting)
            async with asyncio.timeout(30):
                while len(taken) < 50:
                    taken.append(await transport.claim("worker", 3600, wait=LONG))
            assert len({lease.seq for lease in taken if lease}) == 50

    asyncio.run(main(tmp_path if target == "file" else request.getfixturevalue("url")))


@pytest.mark.slow
@pytest.mark.postgresql
def test_waiting_call_survives_the_loss_of_its_connection(url: URL, threads: ThreadPoolExecutor) -> None:
    with TransportRepository.open(url) as transport:
        waiting = waits(lambda: transport.claim("worker", wait=LONG), threads)
        with postgres.connect(url) as connection:
            connection.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )
            connection.execute("INSERT INTO qstore_transport_messages (group_id, event) VALUES ('group', '{}')")
        assert waiting.result().group_id == "group"


def test_close_also_closes_the_connection_that_watched_the_file(tmp_path: Path) -> None:
    """SQLite deletes the write-ahead log with the last connection."""
    with TransportRepository.open(tmp_path) as transport:
        transport.claim("worker", wait=0.01)
    assert [path.name for path in tmp_path.iterdir()] == ["transport.sqlite"]


@pytest.mark.postgresql
def test_close_also_closes_the_connection_that_listened(url: URL) -> None:
    with TransportRepository.open(url) as transport:
        transport.claim("worker", wait=0.01)
    with postgres.connect(url) as connection:
        connections = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        wait_until(lambda: not connection.execute(connections).fetchall())
