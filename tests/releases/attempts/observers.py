"""The listeners, middleware, hooks and log handler of the application. Each adds lines to one `Trace`."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, sessionmaker

import qstore

entered: ContextVar[tuple[str, ...]] = ContextVar("entered", default=())
"""The context managers that surround the running code."""

last_seen: ContextVar[str] = ContextVar("last_seen", default="")
"""The task and the hooks set this, and never reset it. It shows which code shares a context."""

VARYING = {
    r"\b(message |default:|ordered:)\d+": r"\1ID",
    r"\b\d+\.\d s\b": "SECONDS",
    r"\d{4}-\d\d-\d\d[ T][\d:.]+": "TIME",
    r"\b0x[0-9a-f]+": "ADDRESS",
}

SESSION_EVENTS = (
    "after_transaction_create",
    "after_begin",
    "before_flush",
    "after_flush",
    "before_commit",
    "after_commit",
    "after_rollback",
    "after_soft_rollback",
    "after_transaction_end",
)

LOG_FIELDS = ("outcome", "attempt", "task", "ref", "queue", "group_id", "worker_id")


class Trace:
    """The observations of one scenario, in their order. Each line has the context in which it was made."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.actions: dict[str, Callable[[], object]] = {}
        """Functions to call once, in the observer whose line begins with the key."""

    def add(self, text: str) -> None:
        line = f"{text} | in {entered.get()}, after {last_seen.get()!r}, {describe(qstore.current_message())}"
        for pattern, replacement in VARYING.items():
            line = re.sub(pattern, replacement, line)
        self.lines.append(line)
        for beginning in list(self.actions):
            if text.startswith(beginning):
                self.actions.pop(beginning)()

    @contextmanager
    def surround(self, name: str) -> Iterator[None]:
        self.add(f"{name}: enter")
        token = entered.set((*entered.get(), name))
        try:
            yield
        except BaseException as error:
            self.add(f"{name}: sees {error!r}")
            raise
        else:
            self.add(f"{name}: exit")
        finally:
            entered.reset(token)


def describe(message: qstore.CurrentMessage | None) -> str:
    if message is None:
        return "no message"
    names = ("kind", "ref", "group", "attempt", "is_last_attempt", "should_stop")
    fields = " ".join(f"{name}={getattr(message, name)}" for name in names)
    return f"{fields} {dict(message.headers)} {dict(message.arguments)}"


class Log(logging.Handler):
    def __init__(self, trace: Trace) -> None:
        super().__init__()
        self._trace = trace

    def emit(self, record: logging.LogRecord) -> None:
        fields = {name: getattr(record, name) for name in LOG_FIELDS if hasattr(record, name)}
        error = record.exc_info and record.exc_info[1]
        text = record.getMessage()
        if text.startswith("started worker"):  # each version has a database of its own
            text = text.partition(", on ")[0]
        self._trace.add(f"log: {record.levelname} {record.name}: {text} {fields} {error!r}")


class Middleware(qstore.Middleware):
    def __init__(self, trace: Trace, name: str) -> None:
        self._trace = trace
        self._name = name

    def around_send(self, sending: qstore.Sending) -> Any:
        sending.headers[self._name] = True
        return self._trace.surround(f"{self._name} around_send")

    def around_run(self, message: qstore.CurrentMessage) -> Any:
        return self._trace.surround(f"{self._name} around_run")

    def on_failure(self, message: qstore.CurrentMessage, error: BaseException, *, is_dead: bool) -> None:
        self._trace.add(f"on_failure: {self._name} {error!r}, is_dead={is_dead}, {describe(message)}")
        last_seen.set("on_failure")


class Statements:
    """Records the application's statements, and the acks, commits and rollbacks on the connections of its sessions."""

    def __init__(self, trace: Trace, engine: Engine) -> None:
        self._trace = trace
        self._connections: WeakSet[Connection] = WeakSet()
        event.listen(engine, "before_cursor_execute", self._execute, named=True)
        for name in ("commit", "rollback", "savepoint", "rollback_savepoint", "release_savepoint"):
            event.listen(engine, name, partial(self._transact, name))

    def listen_to(self, sessions: sessionmaker[Session]) -> None:
        """Also record the events of these sessions."""
        event.listen(sessions, "after_begin", lambda _session, _transaction, used: self._connections.add(used))
        for name in SESSION_EVENTS:
            event.listen(sessions, name, partial(self._session_event, name))

    def _session_event(self, name: str, *_: object) -> None:
        self._trace.add(f"session: {name}")

    def _execute(self, conn: Connection, statement: str, parameters: object, **_: object) -> None:
        if "app_notes" in statement:
            self._connections.add(conn)
            self._trace.add(f"statement: {statement} {parameters}")
        elif conn in self._connections and re.search(r"DELETE FROM \S*messages\b", statement):
            self._trace.add("statement: ack")

    def _transact(self, name: str, connection: Connection, *_: object) -> None:
        if connection in self._connections:
            self._trace.add(f"connection: {name}")
