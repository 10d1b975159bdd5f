"""A manager of python-socketio publishes overlapping emits in the order of their calls."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import copy_context
from queue import Queue

import pytest

pytest.importorskip("socketio", reason="the extra test-all contains it")

import socketio

from qstore import LocalKvRepository, StoreBusy
from qstore.contrib import emit_order
from qstore.contrib.socketio import AsyncQstoreManager, QstoreManager
from tests.support.conditions import PATIENCE, wait_until

pytestmark = pytest.mark.slow


class Server:
    """A server with one client. A test can hold up the delivery of the event `slow`, and the first publish."""

    def __init__(self, kv):
        self.kv = kv
        self.delivered = Queue()
        self.may_go_on = threading.Event()
        self.first_error = None
        self.publishes = 0
        self.context_of_delivery = None

    def connect(self, server):
        server._send_eio_packet = self.send
        server.manager.basic_enter_room("client", "/", None, eio_sid="client")

    def send(self, _client, packet):
        self.context_of_delivery = copy_context()
        self.delivered.put(packet)
        if "slow" in packet.data:
            assert self.may_go_on.wait(PATIENCE)

    def before_publish(self):
        self.publishes += 1
        if self.publishes == 1 and self.first_error is not None:
            assert self.may_go_on.wait(PATIENCE)
            raise self.first_error

    def published(self):
        entries = self.kv.topic("socketio:socketio", dict).subscribe(after=0, wait=0)
        return [json.loads(entry.value["message"])["event"] for entry in entries]


class SyncServer(Server):
    def __init__(self, kv, _path):
        super().__init__(kv)
        before_publish = self.before_publish

        class Manager(QstoreManager):
            def _topic(self):
                before_publish()
                return super()._topic()

        self.manager = Manager(localkv=kv)
        self.connect(socketio.Server(async_mode="threading", client_manager=self.manager))
        self.threads = ThreadPoolExecutor(5)

    def send(self, client, packet):
        super().send(client, packet)
        if "to a dead client" in packet.data:
            self.manager.emit("left", None)

    def submit(self, event):
        return self.threads.submit(copy_context().run, self.manager.emit, event, None)

    def close(self):
        self.threads.shutdown()


class AsyncServer(Server):
    def __init__(self, kv, path):
        super().__init__(kv)
        before_publish = self.before_publish

        class Manager(AsyncQstoreManager):
            async def _topic(self):
                await asyncio.to_thread(before_publish)
                return await super()._topic()

        self.manager = Manager(path)
        self.connect(socketio.AsyncServer(async_mode="asgi", client_manager=self.manager))
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    async def send(self, client, packet):
        await asyncio.to_thread(super().send, client, packet)
        if "to a dead client" in packet.data:
            await self.manager.emit("left", None)

    def submit(self, event):
        return asyncio.run_coroutine_threadsafe(self.manager.emit(event, None), self.loop)

    def close(self):
        asyncio.run_coroutine_threadsafe(self.manager.close(), self.loop).result(PATIENCE)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(PATIENCE)
        self.loop.close()


@pytest.fixture(params=[SyncServer, AsyncServer], ids=["sync", "async"])
def server(request, tmp_path, monkeypatch):
    monkeypatch.setattr(emit_order, "CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(emit_order, "monotonic", lambda: 0)
    with LocalKvRepository.open(tmp_path) as kv:
        server = request.param(kv, tmp_path)
        yield server
        server.may_go_on.set()
        server.close()


def start(server, *events):
    """Start each emit when the one before it has reached the local client. Returns their futures."""
    emits = []
    for event in events:
        emits.append(server.submit(event))
        server.delivered.get(timeout=PATIENCE)
    return emits


def error_types(emits):
    errors = [emit.exception(PATIENCE) for emit in emits]
    return [error and type(error) for error in errors]


def test_an_emit_keeps_its_place_while_it_serves_the_local_clients(server):
    emits = start(server, "slow", "second", "third")
    server.may_go_on.set()
    assert error_types(emits) == [None] * 3
    assert server.published() == ["slow", "second", "third"]


def test_a_handler_can_emit_within_an_emit(server):
    server.submit("to a dead client").result(PATIENCE)
    assert server.published() == ["left", "to a dead client"]


def test_a_task_that_was_started_within_an_emit_takes_a_new_place_after_that_emit(server):
    [outer] = start(server, "outer")
    outer.result(PATIENCE)
    context_of_task = server.context_of_delivery
    [slow] = start(server, "slow")
    [of_task] = context_of_task.run(start, server, "of the task")
    wait([of_task], timeout=0.2)  # gives it the chance to overtake
    server.may_go_on.set()
    assert error_types([slow, of_task]) == [None] * 2
    assert server.published() == ["outer", "slow", "of the task"]


def test_a_handler_that_hangs_within_an_emit_does_not_stop_the_other_emits(server, monkeypatch):
    slow, second = start(server, "slow", "second")
    monkeypatch.setattr(emit_order, "monotonic", lambda: emit_order.LONGEST_DELIVERY)
    second.result(PATIENCE)
    server.may_go_on.set()
    slow.result(PATIENCE)
    assert server.published() == ["second", "slow"]


@pytest.mark.parametrize(("seconds", "shared"), [(0.5, None), (10, StoreBusy)])
def test_only_the_emits_that_have_waited_for_all_of_a_timeout_share_it(server, monkeypatch, seconds, shared):
    server.first_error = StoreBusy("cannot connect")
    emits = start(server, "first", "second", "third")
    wait_until(lambda: server.publishes)
    monkeypatch.setattr(emit_order, "monotonic", lambda: seconds)
    emits += start(server, "late", "later")
    server.may_go_on.set()
    assert error_types(emits) == [StoreBusy, shared, shared, None, None]
    assert server.published() == (["late", "later"] if shared else ["second", "third", "late", "later"])


def test_emits_go_on_beside_a_publish_that_gets_no_answer(server, monkeypatch):
    server.first_error = OSError("timed out")
    _, *waiting = start(server, "first", "second", "third")
    wait_until(lambda: server.publishes)
    monkeypatch.setattr(emit_order, "monotonic", lambda: emit_order.LONGEST_PUBLISH)
    assert error_types(waiting) == [None] * 2
    server.submit("later").result(PATIENCE)
    assert sorted(server.published()) == ["later", "second", "third"]


def test_close_waits_for_the_emits_that_were_not_cancelled(tmp_path):
    async def main():
        manager = AsyncQstoreManager(tmp_path, write_only=True)
        emits = [asyncio.create_task(manager.emit(event, None)) for event in ("first", "cancelled", "last")]
        await asyncio.sleep(0)
        emits[1].cancel()
        await manager.close()

    asyncio.run(main())
    with LocalKvRepository.open(tmp_path) as kv:
        assert Server(kv).published() == ["first", "last"]
