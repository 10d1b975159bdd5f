"""The stores as the README sets them up: mounted, on an engine with SQLAlchemy's defaults.

Each commit waits for the disk, except on the server of `.ci/with_mysql`, whose data is in memory.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from pathlib import Path

from sqlalchemy import URL, MetaData, create_engine

import qstore
from tests.benchmarks import peer_clients
from tests.benchmarks.cycle import cycles, event_of
from tests.benchmarks.floor import Floor
from tests.benchmarks.lines import Line, slower
from tests.benchmarks.measuring import Scale, interleaved
from tests.benchmarks.peers import distinct_puts, queue_cycles, repeated
from tests.benchmarks.postgres import database, syncing
from tests.benchmarks.raw import EVENT
from tests.benchmarks.server_peers import PgQueuer
from tests.support import mysql, postgres
from tests.support.situations import disposed

WAL = "SQLite in WAL mode"

PEERS = {"SQLite": "huey", WAL: "huey", "PostgreSQL": "pgqueuer", "MySQL": "pgqueuer"}


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    with ExitStack() as stack:
        stack.callback(postgres.stop)
        stack.callback(mysql.stop)
        stack.enter_context(syncing())
        engines = _engines(stack, directory)
        work = _of_peers(stack, directory)
        for name, engine in engines.items():
            work |= {f"{what}, {name}": run for what, run in _of_stores(engine).items()}
        figures = interleaved(work, scale, times=40, least=scale.of(15))
    for name in engines:
        for queue in ("transport", "localqueue"):
            yield slower(f"{queue} cycle, {name}", figures, f"{queue}, {name}", PEERS[name])
            yield slower(f"{queue} cycle, {name}", figures, f"{queue}, {name}", f"bare cycle, {name}")
        yield slower(f"put, {name}", figures, f"put, {name}", f"get, {name}")
        yield slower(f"put, {name}", figures, f"put, {name}", f"bare put, {name}")


def _engines(stack, directory):
    urls: dict[str, str | URL] = {
        "SQLite": f"sqlite:///{directory}/default.sqlite",
        WAL: f"sqlite:///{directory}/wal.sqlite",
        "PostgreSQL": database(synced=True),
    }
    if mysql.GIVEN_URL:
        urls["MySQL"] = mysql.database()
    engines = {name: stack.enter_context(disposed(create_engine(url))) for name, url in urls.items()}
    with engines[WAL].connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    return engines


def _of_stores(engine):
    metadata = MetaData()
    stores = qstore.mount(metadata, prefix="shop_")
    metadata.create_all(engine)
    kv = stores.localkv(engine)
    kv.put("cart", b"pear")
    floor = Floor(engine)
    return {
        "transport": partial(cycles, stores.transport(engine), event_of(EVENT)),
        "localqueue": partial(queue_cycles, stores.localqueue(engine)),
        "put": distinct_puts(kv.put),
        "get": repeated(partial(kv.get, "cart")),
        "bare cycle": repeated(floor.cycle),
        "bare put": distinct_puts(floor.put),
    }


def _of_peers(stack, directory):
    huey_cycle, _, close_huey = peer_clients.huey(import_module("huey.storage"), directory, "full")
    stack.callback(close_huey)
    pgqueuer = stack.enter_context(closing(PgQueuer(database(synced=True))))
    return {"huey": repeated(huey_cycle), "pgqueuer": pgqueuer.cycle}
