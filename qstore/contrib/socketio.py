"""Client managers of python-socketio, which pass events between processes. They need the extra `socketio`."""

import asyncio
import logging
import math
import os
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any
from uuid import uuid4
from weakref import WeakKeyDictionary

from socketio import PubSubManager
from socketio.async_pubsub_manager import AsyncPubSubManager
from sqlalchemy import URL

from qstore.backends import commit_writes, servers
from qstore.backends.urls import Target, of_store
from qstore.common.validation import check_text
from qstore.contrib.emit_order import AsyncEmitLine, EmitLine, Turn
from qstore.contrib.shared_stores import POOL_SIZE, LazyStore, store_at
from qstore.errors import EntriesMissed, InvalidInput, InvalidType, UndecodableValue
from qstore.localkv import AsyncLocalKvRepository, AsyncTopic, LocalKvRepository, Topic, TopicEntry
from qstore.localkv.topics.layout import LONGEST_NAME
from qstore.localkv.topics.topic import TopicSettings, allow_entry_size, publish_encoded

_PREFIX = "socketio:"
_TTL = 60
_RETRY_DELAY = 2.0
_LARGEST_ENTRY = 4 * 1024 * 1024
"""Socket.IO accepts 1 MB from a client. Base64 and two rounds of JSON make that up to four times as large."""

_log = logging.getLogger("qstore.socketio")


@dataclass(frozen=True)
class _Emitted:
    """The value of an entry: a message of python-socketio as JSON, and the epoch seconds at which it was emitted."""

    at: float
    message: str


_ENCODER = TopicSettings(_PREFIX, _Emitted, _TTL, portable=False)
"""Encodes an event before its emit waits, when the store may not be open yet."""
_ENCODER.allow_size(_LARGEST_ENTRY)


class _Cursor:
    """How far a server has read its topic.

    python-socketio starts to listen when the first client connects, and does not wait for the listener. So the entries
    that exist at the first read can already be meant for that client. The cursor recognizes these by their time.
    If the database has lost commits, ids repeat. The cursor then starts again, and recognizes new entries in the same
    way.
    """

    def __init__(self, topic: str) -> None:
        self.after = 0
        self._topic = topic
        self._started_at = time.time()
        self._first_last_id: int | None = None
        self._newest_at = -math.inf
        """The latest time of the entries that were read."""
        self._misses = 0
        """How often in a row the next entry had expired."""

    def note_last_id(self, last_id: int) -> None:
        """Remember which entries existed at the first read."""
        if self._first_last_id is None:
            self._first_last_id = last_id

    def advance(self, entry: TopicEntry[_Emitted]) -> None:
        """Move to an entry."""
        self.after = entry.id
        self._newest_at = max(self._newest_at, entry.value.at)
        self._misses = 0

    def is_for_clients(self, entry: TopicEntry[_Emitted]) -> bool:
        """Return whether an entry was emitted after the first client connected, and was not sent yet."""
        return entry.id > (self._first_last_id or 0) or entry.value.at >= self._started_at

    def recover(self, error: Exception) -> float:
        """Move past the entries that an error is about. Returns the seconds to wait before the next read."""
        if isinstance(error, EntriesMissed) and error.last_id < self.after:
            _log.warning("topic %r: the database has lost its latest events, for example in a failover", self._topic)
            self._start_again(error)
            return 0
        if isinstance(error, EntriesMissed):
            were_before_start = self.after <= error.resume_after <= (self._first_last_id or 0)
            if not were_before_start:
                _log.warning("topic %r: events have expired before this server could send them", self._topic)
            # On a busy topic, the oldest entry expires before the next read. So skip more entries after each miss.
            self.after = min(error.resume_after + 2**self._misses - 1, error.last_id)
            self._misses += 1
            return 0
        if isinstance(error, UndecodableValue) and error.id is not None:
            _log.warning("%s. The entry is skipped", error)
            self.after = error.id
            return 0
        _log.warning("topic %r: cannot read events, trying again in %g s: %s", self._topic, _RETRY_DELAY, error)
        return _RETRY_DELAY

    def _start_again(self, error: EntriesMissed) -> None:
        """Go back to the oldest entry that is kept. Of the existing entries, only those with a later time are new."""
        self.after = error.resume_after
        self._first_last_id = error.last_id
        self._started_at = max(self._started_at, math.nextafter(self._newest_at, math.inf))


class QstoreManager(PubSubManager):  # type: ignore[misc]  # python-socketio has no types
    """The `client_manager` of a `socketio.Server` or of Flask-SocketIO. It connects at its first use.

    A manager with a `url` stores simultaneous emits in batches of up to 500 events and 256 KiB. With `localkv`, it
    stores one event at a time, because your engine can choose another tenant for each emit.

    A manager publishes events in the order of your calls of `emit`, unless an emit or the database hangs for several
    seconds. If a batch fails, all of its emits raise the error. An event can still arrive after its emit was cancelled,
    or has raised `QstoreError` because the database did not answer for 30 seconds.

    Args:
        url: A SQLite file of the managers' own, or the URL of a database on a server that has the localkv.
        localkv: A repository on an engine, in place of `url`.
        pooled: Whether the URL leads to PgBouncer.
        channel: Managers with the same channel get each other's events.
        write_only: Only emit, as in a worker.
        logger: As in python-socketio.
        json: As in python-socketio: the JSON module of a manager without a server.
    """

    name = "qstore"

    def __init__(
        self,
        url: Target | None = None,
        *,
        localkv: LocalKvRepository | None = None,
        pooled: bool = False,
        channel: str = "socketio",
        write_only: bool = False,
        logger: logging.Logger | None = None,
        json: Any = None,
    ) -> None:
        super().__init__(channel=channel, write_only=write_only, logger=logger, json=json)
        _check_one_store(url, localkv)
        self._topic_name = _topic_name(channel)
        self._store: LocalKvRepository | LazyStore
        if localkv is None:
            self._store = store_at(url or "", "normal", POOL_SIZE, pooled=pooled)
        elif isinstance(localkv, LocalKvRepository):
            self._store = localkv
        else:
            raise InvalidType.of("localkv", localkv, "a sync LocalKvRepository")
        self._can_batch = localkv is None and not _overrides_publishing(type(self), QstoreManager)
        self._emit_lines: dict[int, EmitLine] = {}
        """By process id, and made at the first use: `gunicorn --preload` forks and then lets gevent patch locks."""
        commit_writes.listen()  # the first topic would otherwise add the listeners while other threads commit

    def initialize(self) -> None:
        """Start to listen. The server calls this when its first client connects."""
        is_patched = socket.socket.__module__ != "socket"
        if self.server.async_mode != "threading" and not is_patched:
            self.server.manager_initialized = False  # otherwise, the next client would connect without a listener
            raise InvalidInput(
                "async_mode",
                f"found {self.server.async_mode!r} without monkey patching, so waiting for events would block the"
                " server. Patch the standard library before all other imports, or pass async_mode='threading'",
            )
        self.host_id = _new_host_id()
        self._cursor = _Cursor(self._topic_name)
        super().initialize()

    def emit(
        self,
        event: str,
        data: Any,
        namespace: str | None = None,
        room: Any = None,
        skip_sid: Any = None,
        callback: Any = None,
        to: Any = None,
        **kwargs: Any,
    ) -> Any:
        """As in python-socketio. Other servers get overlapping emits in the order of their calls."""
        with self._emit_line().turn():
            return super().emit(
                event, data, namespace=namespace, room=room, skip_sid=skip_sid, callback=callback, to=to, **kwargs
            )

    def _emit_line(self) -> EmitLine:
        process = os.getpid()
        return self._emit_lines.get(process) or self._emit_lines.setdefault(process, EmitLine())

    def _topic(self) -> Topic[_Emitted]:
        kv = self._store.kv if isinstance(self._store, LazyStore) else self._store
        topic = kv.topic(self._topic_name, _Emitted, ttl=_TTL)
        allow_entry_size(topic, _LARGEST_ENTRY)
        return topic

    def _publish(self, data: dict[str, Any]) -> None:
        emitted = _Emitted(time.time(), self.json.dumps(data))
        line = self._emit_line()
        with line.turn(ends_emit=_is_emit(data)) as turn:
            if self._can_batch and not turn.is_shared:
                self._publish_in_batch(line, turn, _ENCODER.encode(emitted))
                return
            line.wait(turn)
            with line.publishing(turn):
                self._topic().publish(emitted)

    def _publish_in_batch(self, line: EmitLine, turn: Turn[threading.Event], value: bytes) -> None:
        turn.value = value
        line.wait(turn)
        if not turn.is_published:
            with line.publishing(turn):
                line.write_batch(turn, value, partial(publish_encoded, self._topic()))

    def _listen(self) -> Iterator[str]:
        cursor = self._cursor
        while True:
            try:
                topic = self._topic()
                cursor.note_last_id(topic.last_id())
                for entry in topic.subscribe(after=cursor.after):
                    cursor.advance(entry)
                    if cursor.is_for_clients(entry):
                        yield entry.value.message
                break  # the repository was closed
            except Exception as error:  # noqa: BLE001  python-socketio would call this again without a pause
                time.sleep(cursor.recover(error))
        is_exiting = isinstance(self._store, LazyStore) and self._store.is_closed_for_exit
        if is_exiting:  # python-socketio would log an error if this daemon thread ended before the process
            threading.Event().wait()


class AsyncQstoreManager(AsyncPubSubManager):  # type: ignore[misc]  # python-socketio has no types
    """The `client_manager` of a `socketio.AsyncServer`. It has the arguments of `QstoreManager`.

    With a `url`, it opens a store of its own at its first use.
    """

    name = "qstore"

    def __init__(
        self,
        url: Target | None = None,
        *,
        localkv: AsyncLocalKvRepository | None = None,
        pooled: bool = False,
        channel: str = "socketio",
        write_only: bool = False,
        logger: logging.Logger | None = None,
        json: Any = None,
    ) -> None:
        super().__init__(channel=channel, write_only=write_only, logger=logger, json=json)
        _check_one_store(url, localkv)
        self._topic_name = _topic_name(channel)
        self._store: AsyncLocalKvRepository | URL
        if localkv is None:
            self._store = of_store(url or "", "localkv", pooled=pooled)
        elif isinstance(localkv, AsyncLocalKvRepository):
            self._store = localkv
        else:
            raise InvalidType.of("localkv", localkv, "an AsyncLocalKvRepository")
        self._target = url or ""  # as given, so that `open` can choose the driver for the running event loop
        self._pooled = pooled
        self._owns_store = localkv is None
        self._opening = asyncio.Lock()
        self._can_batch = localkv is None and not _overrides_publishing(type(self), AsyncQstoreManager)
        self._emit_lines = WeakKeyDictionary[asyncio.AbstractEventLoop, AsyncEmitLine]()
        self.thread: asyncio.Task[None] | None = None  # python-socketio keeps the listener here
        commit_writes.listen()  # the first topic would otherwise add the listeners while other threads commit

    def initialize(self) -> None:
        """Start to listen. The server calls this when its first client connects."""
        self.host_id = _new_host_id()
        self._cursor = _Cursor(self._topic_name)
        super().initialize()

    async def close(self) -> None:
        """Stop listening, and close the store that the manager has opened. A `localkv` of yours stays open.

        The next use opens the store again, also in another event loop, as in the tests of an application.
        """
        if self.thread is not None:
            self.thread.cancel()
            await asyncio.wait([self.thread])
            self.thread = None
            self.server.manager_initialized = False  # the next client starts a new listener
        line = self._emit_line()
        with line.turn() as turn:
            await line.wait(turn)  # a waiting emit would open the store again
        if self._owns_store and not isinstance(self._store, URL):
            await self._store.close()
            self._store = of_store(self._target, "localkv", pooled=self._pooled)
            self._opening = asyncio.Lock()  # a lock belongs to one event loop

    async def emit(
        self,
        event: str,
        data: Any,
        namespace: str | None = None,
        room: Any = None,
        skip_sid: Any = None,
        callback: Any = None,
        to: Any = None,
        **kwargs: Any,
    ) -> Any:
        """As in python-socketio. Other servers get overlapping emits in the order of their calls."""
        with self._emit_line().turn():
            return await super().emit(
                event, data, namespace=namespace, room=room, skip_sid=skip_sid, callback=callback, to=to, **kwargs
            )

    def _emit_line(self) -> AsyncEmitLine:
        loop = asyncio.get_running_loop()
        return self._emit_lines.get(loop) or self._emit_lines.setdefault(loop, AsyncEmitLine())

    async def _topic(self) -> AsyncTopic[_Emitted]:
        async with self._opening:
            if isinstance(self._store, URL):
                # On a server, autogenerate would leave a table that is created here out of the application's revision.
                create = not servers.is_of_server(self._store)
                self._store = await AsyncLocalKvRepository.open(
                    self._target, create=create, durability="normal", pooled=self._pooled
                )
            topic = self._store.topic(self._topic_name, _Emitted, ttl=_TTL)
        allow_entry_size(topic, _LARGEST_ENTRY)
        return topic

    async def _publish(self, data: dict[str, Any]) -> None:
        emitted = _Emitted(time.time(), self.json.dumps(data))
        line = self._emit_line()
        with line.turn(ends_emit=_is_emit(data)) as turn:
            if self._can_batch and not turn.is_shared:
                await self._publish_in_batch(line, turn, _ENCODER.encode(emitted))
                return
            await line.wait(turn)
            with line.publishing(turn):
                topic = await self._topic()
                await topic.publish(emitted)

    async def _publish_in_batch(self, line: AsyncEmitLine, turn: Turn[asyncio.Event], value: bytes) -> None:
        turn.value = value
        await line.wait(turn)
        if not turn.is_published:
            with line.publishing(turn):
                topic = await self._topic()
                await line.write_batch(turn, value, partial(publish_encoded, topic))

    async def _listen(self) -> AsyncIterator[str]:
        cursor = self._cursor
        while True:
            try:
                topic = await self._topic()
                cursor.note_last_id(await topic.last_id())
                async for entry in topic.subscribe(after=cursor.after):
                    cursor.advance(entry)
                    if cursor.is_for_clients(entry):
                        yield entry.value.message
                return  # the repository was closed
            except Exception as error:  # noqa: BLE001  python-socketio would call this again without a pause
                await asyncio.sleep(cursor.recover(error))


def _overrides_publishing(manager: type[Any], base: type[Any]) -> bool:
    """A subclass can publish twice for an emit. Like an application's engine, it can also choose a tenant for each.

    Despite its underscore, `_publish` is the method that python-socketio asks each manager to implement.
    """
    return manager._publish is not base._publish or manager._topic is not base._topic


def _is_emit(message: object) -> bool:
    """python-socketio also publishes messages such as `disconnect`, and a subclass can publish any JSON."""
    return isinstance(message, dict) and message.get("method") == "emit"


def _new_host_id() -> str:
    """A server ignores the events with its own id, which the forked workers of `gunicorn --preload` would share."""
    return uuid4().hex


def _check_one_store(url: object, localkv: object) -> None:
    if (url is None) == (localkv is None):
        found = "neither" if url is None else "both"
        raise InvalidInput("url", f"expected the argument url or localkv, found {found}")


def _topic_name(channel: str) -> str:
    return _PREFIX + check_text("channel", channel, at_most=LONGEST_NAME - len(_PREFIX))
