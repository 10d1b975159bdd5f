"""Puts calls into each state without a worker, and asks about them with the application's kind of bind."""

import asyncio
import json
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import text

from qstore.activity.records import Attempt, EndedCall
from qstore.calls.operations import Calls
from tests.support.application import Application


class Scene:
    """The calls of one queue."""

    def __init__(self, app: Application, name: str) -> None:
        self.app, self.name, self.tasks = app, name, app.tasks
        self.queue, self.is_ordered = app.queue(name), name == "orders"
        self.calls: Calls = app.tasks.calls_on(app.engine)
        self._groups = 0
        with app.engine.begin() as connection:
            for table in ("attempts", "calls"):
                connection.execute(text(f"DELETE FROM qstore_activity_{table}"))

    def ask(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of `Tasks` with an engine."""
        if not self.app.is_async:
            return getattr(self.tasks, method)(self.app.engine, *args, **kwargs)

        async def ask() -> Any:
            async with self.app.async_engine() as engine:
                return await getattr(self.tasks, method)(engine, *args, **kwargs)

        return asyncio.run(ask())

    def refs(self, **conditions: Any) -> list[str]:
        return [call.ref for call in self.ask("find", **conditions)]

    def state(self, ref: str) -> Any:
        return (status := self.ask("status", ref)) and status.state

    def now(self) -> datetime:
        return datetime.fromtimestamp(self.app.clock(), UTC)

    def send(self, task: str = "charge", /, *, group: str | None = None, **data: Any) -> str:
        """Add a call a second after the one before. By default, it has a group of its own."""
        self.app.clock.advance(1)
        if not self.is_ordered:
            return f"{self.name}:{self.queue.send({'kind': task, 'data': data})}"
        self._groups += 1
        fields = {"kind": task, "data": data, "sent_at": self.app.clock()}
        return f"{self.name}:{self.queue.publish(group or f'group-{self._groups}', fields)}"

    def store(self, payload: str) -> str:
        """Add a message with any text."""
        ref, message = self.send(), self.tasks.stores.queue(self.name).Message.__table__
        key, column = ("seq", "event") if self.is_ordered else ("id", "payload_data")
        with self.app.engine.begin() as connection:
            connection.execute(message.update().where(message.c[key] == id_of(ref)).values({column: payload}))
        return ref

    def take(self) -> Any:
        """Lease the next message for an hour."""
        if self.is_ordered:
            return self.queue.claim("worker", 3600)
        return self.queue.receive(visibility_timeout=3600)[0].receipt_handle

    def note(self, ref: str, outcome: str, attempt: int = 1, error: str | None = None) -> None:
        """Record an attempt of two seconds, as a worker does."""
        call: Any = self.tasks.status(self.app.engine, ref)
        more: Any = {"data": json.dumps(call.arguments), "sent_at": call.sent_at.timestamp()}
        row = Attempt(self.name, call.id, call.group, call.task, attempt, outcome, "worker", 2, error, **more)
        self.queue.activity.record(row)

    def end(self, ref: str, state: str, keep: float = 86400) -> None:
        """Record a call as ended. Its message stays."""
        call: Any = self.tasks.status(self.app.engine, ref)
        data, sent_at = json.dumps(call.arguments), call.sent_at.timestamp()
        self.queue.activity.note_ended(
            [EndedCall(self.name, call.id, call.task, call.group, state, data, call.attempts, sent_at, keep)]
        )

    def each_state(self) -> dict[str, str]:
        """Return the ref of a new call in each state, and of a delayed one. Their argument `name` is this word."""
        refs = {}
        for name in ("succeeded", "dead", "cancelled", "expired", "running", "delayed", "queued"):
            ref = refs[name] = self.send(name=name)
            held = None if name in ("cancelled", "expired", "queued") else self.take()
            self.app.clock.advance(5)
            if name == "succeeded":
                self.note(ref, "succeeded")
                self.queue.ack(held)
            elif name == "dead":
                self.queue.dead_letter(held, "ValueError: no card")
            elif name == "delayed":
                self.note(ref, "failed", error="OSError: no route")
                self.queue.nack(held, delay=600)
            elif name in ("cancelled", "expired"):
                self.end(ref, name)
                self.queue.delete(id_of(ref))
        return refs


def id_of(ref: str) -> int:
    return int(ref.partition(":")[2])
