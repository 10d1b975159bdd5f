"""Exit codes, keys of JSON output, columns of frames and SQL views, and the names of states."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

import qstore
from tests.releases.in_process import error_of, new_directory
from tests.releases.programs import desk, shop
from tests.releases.programs.facts import Facts, command_probes
from tests.releases.programs.flags import default_facts, program

DAY = 86_400


def fill(data: str) -> None:
    """Create stores with a message or key in each state."""
    os.mkdir(data)
    with qstore.TransportRepository.open(data, durability="normal") as transport:
        held = {}
        for group in ("leased", "parked", "lapsed"):
            transport.publish_many([(group, qstore.Event(kind="test", data={"n": 1}))] * 2)
            lease = transport.claim("worker", DAY)
            assert lease
            held[group] = lease
        transport.publish("ready", qstore.Event(kind="test"))
        transport.nack(held["parked"], DAY)
        transport.extend(held["lapsed"], 0.001)
    with qstore.LocalQueueRepository.open(data, durability="normal") as queue:
        queue.send_many(["in flight", "lapsed", {"a": 1}, "ready"])
        queue.receive(1, visibility_timeout=DAY)
        queue.receive(1, visibility_timeout=0.001)
    with qstore.LocalKvRepository.open(data, durability="normal") as kv:
        kv.put_many({"text": b"1", "binary": b"\xff"}, ttl=DAY)
        kv.put("expired", b"2", ttl=0.2)  # with less, a sweep of this write could delete the key
    time.sleep(0.21)


COMMANDS = """\
stats data
watch data --count 1
peek data messages
peek data groups
peek data queue
peek data keys
explain data leased
explain data parked
explain data lapsed
explain data ready
explain data unknown
explain data --seq 2
explain data --id 1
explain data --id 2
explain data --id 3
explain data --key text
explain data --key expired
doctor data
kv get data text
kv get data binary
kv get data unknown
kv scan data --values
kv put data new 1 --ttl 60 --if-not-exists
kv put data new 1 --if-not-exists
kv delete data new
kv delete data new
export data backup.jsonl
import backup.jsonl restored/
copy data copied/
repair data
migrate upgrade new/
migrate current data
migrate check data
migrate stamp data
send data text
publish data group '{"kind": "test"}'
receive data --ack
ack data 999:gone
dead-letters data
release data 1 --store transport
delete data 1 --store transport
purge data --expired
purge data --yes
receive data
send queue.sqlite text --create
migrate upgrade shop.sqlite --prefix jobs_
stats shop.sqlite
migrate check shop.sqlite --prefix jobs_"""
"""They run in this order, each with --json."""


def view_facts(kind: str) -> Facts:
    store = {"queue": "localqueue", "keys": "localkv"}.get(kind, "transport")
    with qstore.open_view("data") as view, view.engines[store].connect() as connection:
        frame = getattr(view, kind)(library="pandas")
        yield from (f"column {name} ({dtype})" for name, dtype in frame.dtypes.items())
        yield from (f"state {state!r}" for state in frame["state"])
        rows = connection.exec_driver_sql(f"SELECT * FROM qstore_{kind}_view")
        yield from (f"SQL column {name}" for name in rows.keys())  # noqa: SIM118  it is no dict


def attribute_facts() -> Facts:
    """The attributes of results whose classes have no public name."""
    with qstore.open_view("data") as view:
        results = {
            "view.summary()": view.summary()[0],
            "view.explain()": view.explain("leased"),
            "view.place()": view.place("transport"),
            "mount()": qstore.mount(sa.MetaData()),
        }
        for call, result in results.items():
            yield from (f"{call}.{name}" for name in dir(result) if not name.startswith("_"))


def path_facts() -> Facts:
    """What `open` creates for a path that does not exist."""
    for cls in (qstore.TransportRepository, qstore.LocalKvRepository, qstore.LocalQueueRepository):
        for name in ("jobs", "jobs/", "jobs.v2"):
            with new_directory():
                cls.open(name).close()
                yield f"{cls.__name__}.open({name!r}) creates a {'directory' if os.path.isdir(name) else 'file'}"


def savepoint_facts() -> Facts:
    """Whether a message follows its transaction if it is sent in `begin_nested`, on SQLite with default settings."""
    engine, metadata = sa.create_engine("sqlite:///savepoints.sqlite"), sa.MetaData()
    orders, stores = sa.Table("orders", metadata, sa.Column("id", sa.Integer)), qstore.mount(metadata)
    metadata.create_all(engine)
    for when in ("first", "after a write of the application"):
        for end, messages in (("commit", 1), ("rollback", 0)):
            with suppress(qstore.QstoreError), Session(engine) as session:
                if when != "first":
                    session.execute(orders.insert().values(id=1))
                with session.begin_nested():
                    stores.localqueue(session).send("text")
                getattr(session, end)()
                if stores.localqueue(engine).purge() == messages:
                    yield f"send in a savepoint that comes {when} works with {end}"
    engine.dispose()


def results(release: dict[str, Any]) -> dict[str, list[str] | str]:
    """The facts of each probe, or its error. `release`: the public names of the release."""
    has_tasks = "qstore.Tasks" in release
    # Since the release with tasks, the API page says which attributes are public.
    probes: dict[str, Callable[[], Facts]] = (
        {"defaults": partial(default_facts, program())} if has_tasks else {"attributes": attribute_facts}
    )
    probes |= {"paths": path_facts, "savepoints": savepoint_facts}
    probes |= {f"view.{kind}()": partial(view_facts, kind) for kind in ("messages", "groups", "queue", "keys")}
    probes |= command_probes(COMMANDS)
    found: dict[str, list[str] | str] = {}

    def run(named: Iterable[tuple[str, Callable[[], Facts]]]) -> None:
        for name, probe in named:
            facts: set[str] = set()
            found[name] = error_of(partial(facts.update, probe())) or sorted(facts)

    with new_directory():
        fill("data")
        run(probes.items())
    for subject, application, needed in (("tasks", shop, "qstore.Tasks"), ("calls", desk, "qstore.Limit")):
        if needed in release:
            with new_directory():
                sys.path.insert(0, os.getcwd())
                run((f"with {subject}: {name}", probe) for name, probe in application.probes())
                sys.path.remove(os.getcwd())
    return found
