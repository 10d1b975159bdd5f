"""What programs can see of an application with tasks, since 0.2.0: commands, rows of views, and dashboard pages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from werkzeug.test import Client

import qstore
from tests.releases.programs.facts import Facts, command_probes, keys_of

APPLICATION = """\
import qstore
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker

metadata, engine, events = MetaData(), create_engine("sqlite:///shop.sqlite"), []
tasks = qstore.Tasks(metadata, queues=["default", "mails"], ordered_queues=["orders"], formats=["localkv.v2"])
metadata.create_all(engine)

@tasks.task(retry_delay=86_400, cron="0 4 * * *")
def note(text: str = "done") -> None:
    if text != "done":
        raise (qstore.Reject if text == "dead" else OSError)(f"because_{text}")

@tasks.task(queue="orders", group="text", retry_delay=86_400)
def order(text: str) -> None:
    note(text)

worker = tasks.worker(sessionmaker(engine), on_event=events.append)
for text in ("done", "failed", "dead"):
    note.send(engine, text)
for text in ("blocked", "dead"):
    order.send(engine, text)
worker.drain()
note.send(engine, "still_waiting")
tasks.stores.localqueue(engine, name="mails").pause("because_paused")
tasks.stores.localkv(engine).put_many({"user:1": b"first_value", "other:1": b"2"})
"""

COMMANDS = """\
workers shop.sqlite
stats shop.sqlite --queue orders
peek shop.sqlite queue --queue default
explain shop.sqlite
explain shop.sqlite blocked
explain shop.sqlite --id 2 --queue default
doctor shop.sqlite
history shop.sqlite --failed --kind note --since 12h
history shop.sqlite --totals
dead-letters shop.sqlite --count
dead-letters shop.sqlite 3 --queue default
schedules released_shop:worker
export shop.sqlite shop.jsonl.gz
import shop.jsonl.gz imported/
dead-letters shop.sqlite --reason because --redrive
pause shop.sqlite --queue default --reason why
resume shop.sqlite --all
migrate downgrade shop.sqlite --to localkv.v1
migrate upgrade shop.sqlite --to localkv.v2"""

PAGES = (
    *("", "workers", "schedules", "queue?name=default", "queue?name=default&state=ready", "message?queue=default&id=2"),
    *("failures", "failures?queue=orders", "failures?kind=order", "failures?error=because_failed", "dead-letters"),
    *("dead-letters?older_than=7d", "keys?prefix=user:", "key?store=localkv&key=user:1"),
)
WORDS = {
    "": ["because_paused"],
    "queue": ["still_waiting"],
    "message": ["because_failed"],
    "failures": ["because_blocked", "because_dead"],
    "dead-letters": ["because_dead"],
    "keys": ["user:1", "other:1"],
    "key": ["first_value"],
}
"""Stored texts that a page shows, unless a query parameter filters them out."""

ROWS: dict[str, Callable[[Any], object]] = {
    "activity.attempts": lambda view: view.activity.attempts(),
    "activity.totals": lambda view: view.activity.totals(),
    "activity.workers": lambda view: view.activity.workers(),
    "activity.pauses": lambda view: view.activity.pauses(),
    "browse.messages": lambda view: [view.browse.messages(queue).rows for queue in ("default", "orders")],
    "browse.message": lambda view: view.browse.message("default", 2),
    "browse.dead_letters": lambda view: view.browse.dead_letters("default").rows,
    "browse.failures": lambda view: view.browse.failures().rows,
    "browse.errors": lambda view: view.browse.errors(),
    "browse.minutes": lambda view: view.browse.minutes(),
    "browse.keys": lambda view: view.browse.keys("user:").rows,
    "dead_letters": lambda view: view.dead_letters(queue="default").rows(),
}


def row_facts(read: Callable[[Any], object]) -> Facts:
    with qstore.open_view("shop.sqlite") as view:
        yield from keys_of(read(view))


def frame_facts(kind: str) -> Facts:
    with qstore.open_view("shop.sqlite") as view, view.engine.connect() as connection:
        yield from (f"column {name} ({dtype})" for name, dtype in getattr(view, kind)(library="pandas").dtypes.items())
        rows = connection.exec_driver_sql(f"SELECT * FROM qstore_{kind}_view")
        yield from (f"SQL column {name}" for name in rows.keys())  # noqa: SIM118  it is no dict


def page_facts(client: Client, address: str) -> Facts:
    response = client.get(f"/{address}", follow_redirects=True)
    yield f"status {response.status_code}"
    for word in WORDS.get(address.partition("?")[0], ()):
        yield f"{'shows' if word in response.text else 'leaves out'} {word}"


def probes() -> Iterator[tuple[str, Callable[[], Facts]]]:
    """Create the application in the working directory, which must be on `sys.path`."""
    Path("released_shop.py").write_text(APPLICATION)
    shop = import_module("released_shop")
    yield "events", lambda: (f"the event {event.name!r}" for event in shop.events)
    for name, read in ROWS.items():
        yield f"view.{name}()", partial(row_facts, read)
    for kind in ("dead_messages", "dead_queue", "attempts", "totals", "workers", "pauses"):
        yield f"view.{kind}()", partial(frame_facts, kind)
    client = Client(import_module("qstore.dashboard").wsgi(shop.engine, authorize=lambda _: "write"))
    for address in PAGES:
        yield f"the page /{address}", partial(page_facts, client, address)
    yield from command_probes(COMMANDS).items()
