"""The client managers of python-socketio."""

import asyncio
import json
import operator
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from decimal import Decimal
from functools import partial
from queue import Queue
from threading import Event, Thread
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy import create_engine, inspect, make_url, text

pytest.importorskip("socketio", reason="the extra test-all contains it")

import socketio

from qstore import (
    AsyncLocalKvRepository,
    EntriesMissed,
    FormatError,
    InvalidInput,
    InvalidType,
    LocalKvRepository,
    PayloadTooLarge,
)
from qstore.contrib import shared_stores
from qstore.contrib import socketio as managers
from qstore.contrib.socketio import AsyncQstoreManager, QstoreManager
from qstore.localkv.topics import reading
from qstore.localkv.topics.layout import entry_key, head_key
from tests.support import postgres
from tests.support.conditions import PATIENCE, wait_until
from tests.support.situations import ROOT, disposed
from tests.support.systems import only_unix

pytestmark = pytest.mark.slow

TOPIC = "socketio:socketio"


def for_any_driver(url):
    """Drop an option that only PyMySQL knows."""
    return make_url(url).difference_update_query(["ssl_disabled"]).render_as_string(hide_password=False)


class Listener:
    """A server without a network. It reads its topic only after `go`, and records the events for its clients."""

    def __init__(self):
        self.events = Queue()
        self.may_read = Event()

    def go(self):
        self.may_read.set()

    def next(self):
        return self.events.get(timeout=PATIENCE)

    def record(self, message):
        self.events.put(message["event"])


@contextmanager
def sync_listener(url):
    listener = Listener()

    class Manager(QstoreManager):
        def _listen(self):
            listener.may_read.wait(PATIENCE)
            yield from super()._listen()

        def _handle_emit(self, message):
            listener.record(message)

    manager = Manager(url)
    socketio.Server(async_mode="threading", client_manager=manager)
    manager.initialize()
    try:
        yield listener
    finally:
        kv = manager._store.kv  # type: ignore[union-attr]  # a URL gives a LazyStore
        with disposed(kv._database.engine):
            kv.close()  # this ends the listener
            manager.thread.join(PATIENCE)


@contextmanager
def async_listener(url):
    listener = Listener()
    started = Event()
    ended = Event()

    class Manager(AsyncQstoreManager):
        async def _listen(self):
            await asyncio.to_thread(listener.may_read.wait, PATIENCE)
            async for message in super()._listen():
                yield message

        async def _handle_emit(self, message):
            listener.record(message)

    async def serve():
        manager = Manager(for_any_driver(url))
        socketio.AsyncServer(async_mode="asgi", client_manager=manager)
        manager.initialize()
        started.set()
        await asyncio.to_thread(ended.wait)
        await manager.close()

    thread = Thread(target=asyncio.run, args=[serve()])
    thread.start()
    try:
        assert started.wait(PATIENCE)
        yield listener
    finally:
        ended.set()
        thread.join(PATIENCE)


@pytest.fixture(params=[sync_listener, async_listener], ids=["sync", "async"])
def listening(request, monkeypatch):
    monkeypatch.setattr(managers, "_RETRY_DELAY", 0.01)
    monkeypatch.setattr(reading, "CHECK_INTERVAL", 0)
    monkeypatch.setattr(shared_stores, "_on_servers", {})  # other tests must not get the store that is closed here
    return request.param


@pytest.fixture
def emit(kv):
    """Emit an event with this name, as a worker does."""
    return partial(QstoreManager(localkv=kv, write_only=True).emit, data=None)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "qstore.socketio"]


def test_a_server_gets_the_events_since_its_start_although_it_reads_late(listening, kv_url, kv, emit, caplog):
    emit("expired")
    kv.delete(entry_key(TOPIC, kv.topic(TOPIC, str).last_id()))
    emit("before the start")
    start = time.time()
    wait_until(lambda: time.time() > start)
    with listening(kv_url) as listener:
        emit("before the first read")
        listener.go()
        assert listener.next() == "before the first read"
        QstoreManager(localkv=kv, channel="other", write_only=True).emit("of another channel", None)
        emit("later")
        assert listener.next() == "later"
    assert warnings_in(caplog) == []


def test_after_the_first_read_the_clock_of_an_emitter_does_not_matter(listening, kv_url, kv, emit):
    with listening(kv_url) as listener:
        listener.go()
        emit("first")
        assert listener.next() == "first"
        kv.topic(TOPIC, dict).publish({"at": 0, "message": json.dumps({"method": "emit", "event": "slow clock"})})
        emit("last")
        assert listener.next() == "slow clock"


def test_a_server_warns_about_expired_and_undecodable_entries_and_goes_on(
    listening, kv_url, kv, kv_engine, emit, caplog
):
    with listening(kv_url) as listener:
        listener.go()
        emit("first")
        assert listener.next() == "first"
        with kv_engine.begin() as connection:
            joined = kv.within(connection)
            emitter = QstoreManager(localkv=joined, write_only=True)
            emitter.emit("expired", None)
            joined.delete(entry_key(TOPIC, joined.topic(TOPIC, str).last_id()))
            emitter.emit("kept", None)
            joined.topic(TOPIC, int).publish(17)
            emitter.emit("last", None)
        assert [listener.next(), listener.next()] == ["kept", "last"]
    expired, undecodable = warnings_in(caplog)
    assert "have expired" in expired
    assert "does not fit the type" in undecodable


@pytest.mark.exhaustive_if(kv_url="mysql")
def test_after_lost_commits_the_clients_get_the_new_events_and_no_old_one_again(
    listening, kv_url, kv, kv_engine, emit, caplog
):
    with listening(kv_url) as listener:
        listener.go()
        emit("old")
        replicated_head = kv.get(head_key(TOPIC))
        emit("lost")
        emit("lost")
        assert [listener.next() for _ in range(3)] == ["old", "lost", "lost"]
        lost_at = time.time()
        wait_until(lambda: time.time() > lost_at)
        with kv_engine.begin() as connection:
            joined = kv.within(connection)
            joined.delete(entry_key(TOPIC, int(replicated_head) + 1))
            joined.delete(entry_key(TOPIC, int(replicated_head) + 2))
            joined.put(head_key(TOPIC), replicated_head)
            QstoreManager(localkv=joined, write_only=True).emit("before the server has noticed", None)
        assert listener.next() == "before the server has noticed"
        kv.topic(TOPIC, dict).publish({"at": 0, "message": json.dumps({"method": "emit", "event": "slow clock"})})
        assert listener.next() == "slow clock"
    [warning] = warnings_in(caplog)
    assert "has lost" in warning


def test_the_largest_events_of_a_client_reach_the_other_servers(listening, kv_url, kv, emit):
    async def emit_text():
        manager = AsyncQstoreManager(for_any_driver(kv_url), write_only=True)
        await manager.emit("text", "ü" * 500_000)
        await manager.close()

    with listening(kv_url) as listener:
        listener.go()
        emit("photo", data=bytes(1_000_000))
        asyncio.run(emit_text())
        assert [listener.next(), listener.next()] == ["photo", "text"]
    with pytest.raises(PayloadTooLarge):
        emit("film", data=bytes(4_000_000))
    with pytest.raises(PayloadTooLarge):
        kv.topic("other", str).publish("x" * 2**20)


@pytest.fixture
def postgres_url():
    url = postgres.emptied_database()
    yield url
    postgres.reuse(url)


@pytest.mark.postgresql
def test_a_server_outlasts_an_outage_at_its_start_and_a_later_one(listening, postgres_url, caplog):
    name = postgres_url.database

    def emit(event):
        with LocalKvRepository.open(postgres_url) as kv:
            QstoreManager(localkv=kv, write_only=True).emit(event, None)

    other_database = create_engine(postgres_url.set(database="postgres"), isolation_level="AUTOCOMMIT")
    with disposed(other_database), other_database.connect() as admin:
        admin.execute(text(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false'))
        with listening(postgres_url) as listener:
            listener.go()
            wait_until(lambda: warnings_in(caplog))
            admin.execute(text(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true'))
            emit("after the first outage")
            assert listener.next() == "after the first outage"
            admin.execute(text(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"))
            emit("after the second outage")
            assert listener.next() == "after the second outage"
    assert "cannot read events" in warnings_in(caplog)[0]


@pytest.mark.postgresql
def test_managers_create_no_table_on_a_server(postgres_url):
    with disposed(create_engine(postgres_url)) as engine:
        url = postgres_url.update_query_dict({"options": "-c search_path=empty"})
        with engine.begin() as connection:
            connection.execute(text("CREATE SCHEMA empty"))
        try:
            with pytest.raises(FormatError):
                QstoreManager(url, write_only=True).emit("said", None)
            with pytest.raises(FormatError):
                asyncio.run(AsyncQstoreManager(url, write_only=True).emit("said", None))
            assert inspect(engine).get_table_names("empty") == []
        finally:
            with engine.begin() as connection:
                connection.execute(text("DROP SCHEMA empty CASCADE"))


def test_an_application_can_start_again_after_its_shutdown_has_closed_the_manager(tmp_path):
    """Each test of an application runs its lifespan, in a new event loop."""
    manager = AsyncQstoreManager(tmp_path)
    emitter = AsyncQstoreManager(tmp_path, write_only=True)
    server = socketio.AsyncServer(async_mode="asgi", client_manager=manager)

    async def lifespan(event):
        messages = asyncio.Queue()
        manager._handle_emit = messages.put
        try:
            await server._handle_eio_connect("client", {})
            await asyncio.gather(emitter.emit(event, None), emitter.emit(event, None))
            return await asyncio.wait_for(messages.get(), PATIENCE)
        finally:
            await manager.close()
            await emitter.close()

    for event in "first", "second":
        assert asyncio.run(lifespan(event))["event"] == event


def test_an_emitter_uses_its_json_module_and_keeps_an_event_for_a_minute(tmp_path):
    async def main():
        async with AsyncLocalKvRepository.open(tmp_path, clock=lambda: 1000) as kv:
            with_decimals = SimpleNamespace(dumps=partial(json.dumps, default=str))
            manager = AsyncQstoreManager(localkv=kv, write_only=True, json=with_decimals)
            await manager.emit("price", Decimal("1.50"))
            await manager.close()
            return await kv.get_entry(entry_key(TOPIC, await kv.topic(TOPIC, str).last_id()))

    entry = asyncio.run(main())
    assert b"1.50" in entry.value
    assert entry.expires_at == 1_060_000


@pytest.mark.parametrize("manager", [QstoreManager, AsyncQstoreManager])
def test_wrong_arguments_are_refused_at_once(manager, tmp_path):
    with pytest.raises(InvalidInput, match="found neither"):
        manager()
    with pytest.raises(InvalidInput, match="found both"):
        manager(tmp_path, localkv=object())
    with pytest.raises(InvalidType, match="LocalKvRepository"):
        manager(localkv=object())
    with pytest.raises(InvalidInput, match="channel"):
        manager(tmp_path, channel="")


def test_gevent_without_monkey_patching_is_refused(tmp_path):
    manager = QstoreManager(tmp_path)
    manager.server = SimpleNamespace(async_mode="gevent")
    with pytest.raises(InvalidInput, match="monkey patching"):
        manager.initialize()
    assert manager.server.manager_initialized is False  # so the next client is refused too


@pytest.mark.parametrize("kind", [QstoreManager, AsyncQstoreManager])
def test_the_copies_of_a_manager_in_forked_workers_get_ids_of_their_own(kind, tmp_path):
    manager = kind(tmp_path, write_only=True)
    manager.server = Mock(async_mode="threading")
    inherited = manager.host_id
    manager.initialize()
    assert manager.host_id != inherited


def test_a_server_logs_no_error_when_its_process_exits(tmp_path):
    program = """
import atexit
atexit.register(lambda: manager.thread.join(0.1))  # runs after the store was closed
import socketio, threading
from qstore.contrib.socketio import QstoreManager
manager = QstoreManager("events.sqlite")
has_event = threading.Event()
manager._handle_emit = lambda message: has_event.set()
socketio.Server(async_mode="threading", client_manager=manager)
manager.initialize()
manager._publish({"method": "emit"})
has_event.wait()
"""
    command = [sys.executable, "-c", program]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=True)
    assert "exited unexpectedly" not in ended.stderr


def test_an_async_manager_chooses_its_driver_in_the_event_loop(monkeypatch):
    pytest.importorskip("asyncpg")
    manager = AsyncQstoreManager("postgresql:///shop", write_only=True)
    monkeypatch.setattr("qstore.backends.urls.is_refused_by_psycopg", lambda: True)  # as in the default loop of Windows
    open_async = AsyncMock(side_effect=ConnectionError)
    monkeypatch.setattr("qstore.localkv.async_repository.open_async", open_async)
    with pytest.raises(ConnectionError):
        asyncio.run(manager.emit("said", None))
    _, url = open_async.call_args.args
    assert url.drivername == "postgresql+asyncpg"


def test_a_server_overtakes_the_expiry_on_a_busy_topic():
    cursor = managers._Cursor(TOPIC)
    oldest = 1000
    for _ in range(10):
        cursor.recover(EntriesMissed(TOPIC, after=cursor.after, last_id=9000, resume_after=oldest - 1))
        oldest += 20  # these entries expire until the next read
    assert oldest < cursor.after < 2000


@contextmanager
def server_process(kind, url):
    """Start a server, and yield its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            sys.executable,
            "-m",
            "tests.topics.socketio_servers",
            kind,
            for_any_driver(url),
            str(listener.fileno()),
        ]
        with subprocess.Popen(command, cwd=ROOT, pass_fds=[listener.fileno()]) as process:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.kill()


@pytest.mark.exhaustive_if(kv_url="sqlite")
@pytest.mark.exhaustive_if(kv_url="mysql")
@only_unix("the servers inherit their sockets")
def test_clients_of_threads_gevent_and_asyncio_hear_each_other_and_a_worker(kv_url):
    for library in ("flask_socketio", "gevent", "requests", "websocket"):
        pytest.importorskip(library, reason="the extra test-all contains it")
    with ExitStack() as stack:
        addresses = [stack.enter_context(server_process(kind, kv_url)) for kind in ("threading", "gevent", "asgi")]
        new_client = partial(socketio.SimpleClient, request_timeout=PATIENCE, reconnection=False)
        clients = [stack.enter_context(new_client()) for _ in addresses]
        for client, address in zip(clients, addresses, strict=True):
            client.connect(address, transports=["websocket"], wait_timeout=PATIENCE)
            # The client would decode each frame in a new thread, so an attachment could overtake its event.
            client.client.eio.start_background_task = operator.call
            client.client.on("question", partial(str, address))

        for speaker in clients:
            said = {"text": "grüß dich " * 10_000, "picture": b"\0\xff"}
            speaker.emit("say", said)
            assert [client.receive(PATIENCE) for client in clients] == [["said", said]] * 3

        answers = [clients[number - 1].call("ask", client.sid) for number, client in enumerate(clients)]
        assert answers == addresses

        worker = QstoreManager(kv_url, write_only=True)
        worker.emit("private", 1, to=clients[0].sid)
        worker.emit("public", 2)
        assert clients[0].receive(PATIENCE) == ["private", 1]
        assert [client.receive(PATIENCE) for client in clients] == [["public", 2]] * 3
