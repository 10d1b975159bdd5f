"""A database of an application with rows in every state, on SQLite and on MySQL."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine

import qstore
from qstore import Event, transfer
from qstore.activity.records import Attempt, Total
from tests.support import mysql
from tests.support.filled_stores import shown

GROUPS = ("held", "delayed", "Ada", "ada", "ada ", "ü😀")
KEYS = ("Ada", "ada", "ada ", "user:1", "ü😀", "50%")


def fill_file(path: Path) -> str:
    """Return the URL of a new file with the queues `mails` and `orders`, keys, attempts and a pause."""
    engine = create_engine(f"sqlite:///{path}")
    metadata = MetaData()
    stores = qstore.mount(metadata, stores=["localkv", "activity"], queues=["mails"], ordered_queues=["orders"])
    metadata.create_all(engine)
    orders: Any = stores.transport(engine, name="orders")
    for reason in ("KeyError: é", "keyerror: 17"):
        orders.publish("dead", Event(kind="Lost"))
        orders.dead_letter(orders.claim("w"), reason)
    for group in GROUPS:
        orders.publish_many([(group, Event(kind="first", data={"total": 40})), (group, Event(kind='sécond"😀'))])
    orders.claim("w", 3600)
    orders.nack(orders.claim("w"), delay=3600)
    mails = stores.localqueue(engine, name="mails")
    mails.send_many([{"kind": "Lost"}, {"kind": "lost"}, {"n": 1}, {"n": 2}, "a text", {"kind": "welcome"}, [1]])
    for message in mails.receive(2):
        mails.dead_letter(message, f"Timeout {message.id}")
    mails.nack(mails.receive(2, visibility_timeout=3600)[0].receipt_handle, delay=3600)
    mails.send({"kind": "later"}, delay=3600)
    keys = stores.localkv(engine)
    keys.put_many({key: key.encode() for key in KEYS})
    keys.put("bytes", bytes(range(256)), ttl=3600)
    stores.activity(engine).record_many(
        Attempt(queue, id, None, "welcome", 1, outcome, "w", 0.25, "Timeout" if outcome == "failed" else None)
        for id, outcome in enumerate(("failed", "succeeded", "failed"), 3)
        for queue in ("mails", "orders")
    )
    stores.activity(engine).add_totals([Total("mails", "welcome", 1, 2, 0.75, 0.25)])
    orders.pause("for a repair")
    engine.dispose()
    return str(engine.url)


@contextmanager
def copied(source: str) -> Iterator[str]:
    """Yield the URL of a database on MySQL with a copy of some stores."""
    with mysql.temporary(mysql.empty_database()) as url:
        transfer.copy(source, shown(url))
        yield shown(url)


def rounded(value):
    """SQLite cuts a fraction of a microsecond off, and a server rounds it."""
    if isinstance(value, dict):
        return {name: rounded(each) for name, each in value.items()}
    if isinstance(value, list):
        return [rounded(each) for each in value]
    if hasattr(value, "microsecond"):
        return pytest.approx(value.timestamp(), abs=2e-6, rel=0)
    if isinstance(value, float):  # such as the difference of two times
        return pytest.approx(value, abs=2e-6, rel=0)
    return pytest.approx(value.total_seconds(), abs=2e-3) if hasattr(value, "total_seconds") else value


def same(views, read):
    expected, found = map(read, views)
    assert rounded(found) == rounded(expected)
    return found
