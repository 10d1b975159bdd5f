"""A manager of python-socketio with a URL stores simultaneous emits in one write."""

import asyncio
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from typing import Any

import pytest

pytest.importorskip("socketio", reason="the extra test-all contains it")

from qstore import AsyncLocalKvRepository, LocalKvRepository, PayloadTooLarge, QstoreError
from qstore.contrib import emit_order
from qstore.contrib import socketio as managers
from qstore.localkv.topics import publishing
from qstore.localkv.topics.publishing import publish_now
from tests.support.conditions import PATIENCE

pytestmark = pytest.mark.slow


class Emitter:
    """Runs emits in the background. Each write waits until the test gives it an outcome."""

    manager: Any
    submit: Any

    def __init__(self):
        self.waiting = Queue()
        self.writes = Queue()
        self.unanswered = []

    def hold_write(self, values):
        outcome = Queue()
        self.unanswered.append(outcome)
        self.writes.put([json.loads(json.loads(value)["message"])["event"] for value in values])
        error = outcome.get(timeout=PATIENCE)
        if error is not None:
            raise error

    def next_write(self):
        return self.writes.get(timeout=PATIENCE)

    def answer(self, error=None):
        self.unanswered.pop().put(error)

    def allow_write(self):
        events = self.next_write()
        self.answer()
        return events

    def start(self, event, data=None):
        emit = self.submit(self.manager.emit, event, data)
        self.waiting.get(timeout=PATIENCE)
        return emit

    def hold_line(self):
        self.start("earlier")
        self.next_write()

    def start_together(self, *events, data=None):
        """Let all emits be ready before the first of them writes. Returns their futures."""
        self.hold_line()
        emits = [self.start(event, data) for event in events]
        self.answer()
        return emits


class SyncEmitter(Emitter):
    manager_class = managers.QstoreManager
    line_class = emit_order.EmitLine
    repository_class = LocalKvRepository

    def __init__(self):
        super().__init__()
        self.threads = ThreadPoolExecutor(8)
        self.submit = self.threads.submit

    def write(self, database, topic, values, ttl):
        self.hold_write(values)
        publish_now(database, topic, values, ttl)

    def close(self):
        self.threads.shutdown()


class AsyncEmitter(Emitter):
    manager_class = managers.AsyncQstoreManager
    line_class = emit_order.AsyncEmitLine
    repository_class = AsyncLocalKvRepository

    def __init__(self):
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def submit(self, function, *args):
        return asyncio.run_coroutine_threadsafe(function(*args), self.loop)

    async def write(self, database, topic, values, ttl):
        await asyncio.to_thread(self.hold_write, values)
        await publish_now(database, topic, values, ttl)  # type: ignore[misc, func-returns-value]  # awaitable here

    def close(self):
        self.submit(self.manager.close).result(PATIENCE)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(PATIENCE)
        self.loop.close()


@pytest.fixture(params=[SyncEmitter, AsyncEmitter], ids=["sync", "async"])
def emitter(request, tmp_path, monkeypatch):
    emitter = request.param()
    emitter.manager = emitter.manager_class(tmp_path, write_only=True)
    wait = emitter.line_class.wait

    def report_and_wait(line, turn):
        emitter.waiting.put(turn)
        return wait(line, turn)

    monkeypatch.setattr(emitter.line_class, "wait", report_and_wait)
    monkeypatch.setattr(publishing, "publish_now", emitter.write)
    monkeypatch.setattr(emit_order, "CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(emit_order, "monotonic", lambda: 0)
    yield emitter
    emitter.close()


def published(path):
    with LocalKvRepository.open(path) as kv:
        entries = kv.topic("socketio:socketio", dict).subscribe(after=0, wait=0)
        return [json.loads(entry.value["message"])["event"] for entry in entries]


def test_the_emits_that_are_ready_share_a_write(emitter, tmp_path):
    emits = emitter.start_together("a", "b", "c")
    assert emitter.allow_write() == ["a", "b", "c"]
    assert [emit.exception(PATIENCE) for emit in emits] == [None] * 3
    assert published(tmp_path) == ["earlier", "a", "b", "c"]


@pytest.mark.parametrize(("bound", "value"), [("BATCH_EMITS", 2), ("BATCH_BYTES", 25_000)])
def test_a_batch_is_bounded(emitter, monkeypatch, bound, value):
    monkeypatch.setattr(emit_order, bound, value)
    emitter.start_together("a", "b", "c", data="x" * 10_000)
    assert emitter.allow_write() == ["a", "b"]
    assert emitter.allow_write() == ["c"]


def test_an_event_that_is_too_large_fails_alone(emitter):
    emitter.hold_line()
    emitter.start("a")
    with pytest.raises(PayloadTooLarge):
        emitter.submit(emitter.manager.emit, "large", "x" * 4 * 1024 * 1024).result(PATIENCE)
    emitter.start("b")
    emitter.answer()
    assert emitter.allow_write() == ["a", "b"]


def test_only_the_emits_of_a_batch_share_its_error(emitter):
    emits = emitter.start_together("a", "b")
    emitter.next_write()
    emitter.start("later")
    emitter.answer(OSError("connection lost"))
    assert emitter.allow_write() == ["later"]
    assert [str(emit.exception(PATIENCE)) for emit in emits] == ["connection lost"] * 2


def test_an_interrupted_write_is_not_repeated(emitter):
    _, follower = emitter.start_together("a", "b")
    emitter.next_write()
    emitter.answer(asyncio.CancelledError())  # no `Exception`, like the end of a greenlet
    with pytest.raises(QstoreError, match="unknown whether"):
        follower.result(PATIENCE)


def test_a_write_without_an_answer_is_not_repeated(emitter, monkeypatch, tmp_path):
    first, follower = emitter.start_together("a", "b")
    emitter.next_write()
    monkeypatch.setattr(emit_order, "monotonic", lambda: emit_order.LONGEST_PUBLISH)
    with pytest.raises(QstoreError, match="unknown whether"):
        follower.result(PATIENCE)
    emitter.answer()
    first.result(PATIENCE)
    assert published(tmp_path) == ["earlier", "a", "b"]


def test_an_emit_behind_a_write_without_an_answer_writes_by_itself(emitter, monkeypatch, tmp_path):
    unanswered = emitter.start("unanswered")
    emitter.next_write()
    waiting = emitter.start("waiting")
    monkeypatch.setattr(emit_order, "monotonic", lambda: emit_order.LONGEST_PUBLISH)
    emitter.allow_write()
    waiting.result(PATIENCE)
    emitter.answer()
    unanswered.result(PATIENCE)
    assert published(tmp_path) == ["waiting", "unanswered"]


@pytest.mark.parametrize("emitter", [AsyncEmitter], indirect=True)
@pytest.mark.parametrize("cancelled", [1, 2])
def test_a_batch_keeps_its_place_if_its_emits_are_cancelled(emitter, tmp_path, cancelled):
    emits = emitter.start_together("a", "b")
    emitter.next_write()
    for emit in emits[:cancelled]:
        emit.cancel()
    emits.append(emitter.start("later"))
    emitter.submit(asyncio.sleep, 0.02).result(PATIENCE)  # a chance to overtake
    assert emitter.writes.empty()
    emitter.answer()
    assert emitter.allow_write() == ["later"]
    for emit in emits[cancelled:]:
        emit.result(PATIENCE)
    assert published(tmp_path) == ["earlier", "a", "b", "later"]


@pytest.mark.parametrize("nested", ["emit", "_publish"])
def test_a_batch_does_not_overtake_an_emit_whose_handler_publishes(emitter, nested):
    manager = emitter.manager
    deliver = manager._handle_emit

    def run_handler(message):
        if message["event"] != "outer":
            return deliver(message)
        if nested == "emit":
            return manager.emit("inner", None)
        return manager._publish({"method": "disconnect", "event": "inner"})

    manager._handle_emit = run_handler
    emitter.start_together("a", "outer", "b", "c")
    assert [emitter.allow_write() for _ in range(4)] == [["a"], ["inner"], ["outer"], ["b", "c"]]


@pytest.mark.parametrize("method", ["_publish", "_topic"])
def test_a_subclass_that_overrides_publishing_writes_each_event_itself(emitter, tmp_path, method):
    inherited = getattr(emitter.manager_class, method)

    def override(self, *args):
        return inherited(self, *args)

    subclass = type("Manager", (emitter.manager_class,), {method: override})
    emitter.manager = subclass(tmp_path, write_only=True)
    emitter.start_together("a", "b")
    assert emitter.allow_write() == ["a"]
    assert emitter.allow_write() == ["b"]


def test_with_a_repository_of_the_application_each_emit_writes_for_its_own_tenant(emitter, tmp_path):
    kv = emitter.submit(emitter.repository_class.open, tmp_path).result(PATIENCE)
    emitter.manager = emitter.manager_class(localkv=kv, write_only=True)
    _, last = emitter.start_together("a", "b")
    assert emitter.allow_write() == ["a"]
    assert emitter.allow_write() == ["b"]
    last.result(PATIENCE)
    emitter.submit(kv.close).result(PATIENCE)


WITH_GEVENT = """
from gevent import monkey
monkey.patch_all()

import sys
import gevent
from gevent.queue import Channel
from qstore.contrib.socketio import QstoreManager
from qstore.localkv.topics import publishing

writes, answers = Channel(), Channel()

def held_write(database, topic, values, ttl):
    writes.put(len(values))
    answers.get()

publishing.publish_now = held_write
manager = QstoreManager(sys.argv[1], write_only=True)
gevent.spawn(manager.emit, "earlier", None)
writes.get()
first, follower = [gevent.spawn(manager.emit, name, None) for name in ("first", "follower")]
gevent.idle()
answers.put(None)
assert writes.get() == 2
first.kill()
gevent.spawn(answers.put, None)
follower.get()
"""


def test_killing_the_first_greenlet_of_a_batch_does_not_affect_the_others(tmp_path):
    pytest.importorskip("gevent", reason="the extra test-all contains it")
    command = [sys.executable, "-c", WITH_GEVENT, f"sqlite:///{tmp_path}/events.sqlite"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert ended.returncode == 0, ended.stderr
