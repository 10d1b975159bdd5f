"""Stores with rows in every state, and views of them for each kind of target."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from qstore import Event, View, open_view
from tests.support.backends import BACKENDS, Backend, ManualClock, backend_of

PLACES = ("opened", "host", "session", "postgres", "mysql")
"""A data directory, an Engine and a Session of an application, and the URL of a server."""

NOW = ManualClock().now


@contextmanager
def view_of(kind: str, backend: Backend, clock: ManualClock | None = None) -> Iterator[View]:
    """Open a view of a data directory, an Engine, a Session or a URL."""
    closing: list[Callable[[], None]] = []
    target: Any = backend.directory
    if kind in ("host", "session"):
        engine = create_engine(f"sqlite:///{backend.path('transport')}")
        closing.append(engine.dispose)
        target = engine
        if kind == "session":
            target = Session(engine)
            closing.append(target.close)
    elif kind in ("postgres", "mysql"):
        target = backend.url  # type: ignore[attr-defined]  # only server back ends have it
    try:
        with open_view(target, clock=clock) as view:
            yield view
    finally:
        for close in reversed(closing):
            close()


@contextmanager
def filled(kind: str, directory: Path, clock: ManualClock) -> Iterator[Backend]:
    """Create a transport, a localqueue and a localkv with a row in every state that qstore itself creates."""
    with backend_of(kind, directory) as backend:
        fill(backend, clock)
        yield backend


def fill(backend: Backend, clock: ManualClock) -> None:
    transport = backend.transport(clock=clock)
    for group, priority in (("held", 0), ("delayed", 0), ("expired", 0), ("ready", 3)):
        transport.publish(group, Event(kind="first", data={"total": 40}), priority)
        transport.publish(group, Event(kind="second", data={"to": {"city": "Ulm"}}))
    transport.claim("worker-1", 60)
    delayed = transport.claim("worker-2", 60)
    assert delayed is not None
    transport.nack(delayed, delay=600)
    transport.claim("worker-3", 1)
    queue = backend.localqueue(clock=clock)
    queue.send_many([{"n": 1}, {"n": 2}, "a text", {"n": 4, "deep": {"yes": True}}])
    queue.receive(1, visibility_timeout=60)
    queue.receive(1, visibility_timeout=1)
    kv = backend.localkv(clock=clock)
    kv.put("user:1", b'{"name": "Ada"}')
    kv.put("user:2", b"\xff", ttl=100)
    kv.put("zone", b"x", ttl=1)
    clock.advance(10)


assert set(PLACES) <= set(BACKENDS)
