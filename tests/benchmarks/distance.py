"""The pace of a backlog, with and without limits, if the database is 2 ms away.

Each call waits 0.2 s, and one worker has 20 threads. A proxy delays each request. The same proxy without a delay is the
baseline.
"""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from pathlib import Path

from sqlalchemy import Engine

from tests.benchmarks import pacing
from tests.benchmarks.lines import Line, plain
from tests.benchmarks.measuring import Scale
from tests.benchmarks.pacing import PACED, PACES
from tests.support.mysql_proxy import MySQLProxy
from tests.support.proxy import Proxy, start_proxy

__all__ = ["lines"]

DELAY = 0.002

SPARE_SECONDS = 10
"""The backlog lasts this much longer than the measurement."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure each limit on each server."""
    return pacing.on_each_database(lambda database: _paces(database, directory, scale), has_sqlite=False)


def _paces(database: str, directory: Path, scale: Scale) -> Iterator[Line]:
    seconds = scale.of(10, 2)
    for limit, pace in PACES.items():
        with pacing.installed(database, directory) as engine:
            PACED[limit].send_many(engine, [{}] * int(pace.allowed * (2 * seconds + SPARE_SECONDS)))
            with _proxy_for(engine) as proxy, pacing.working(engine, through=proxy.url) as worker:
                near = worker.watch(seconds)
                proxy.delay = DELAY
                time.sleep(1)  # the calls that have begun without the delay end
                far = worker.watch(seconds)
        note = f"without the delay: {near.calls_a_second:.1f}"
        yield plain(limit, far.calls_a_second, f"calls a second, of {pace.allowed:g}", note=note)


def _proxy_for(engine: Engine) -> AbstractContextManager[Proxy]:
    if engine.name == "mysql":
        return closing(MySQLProxy(engine.url))
    return start_proxy(engine.url)
