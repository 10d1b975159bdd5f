"""How long the conversion of a localkv to `localkv.v2`, and back, keeps its writers waiting."""

import time
from collections import defaultdict
from collections.abc import Callable
from importlib.util import find_spec
from statistics import median

from qstore import LocalKvRepository, migrate, open_engine
from tests import postgres
from tests.benchmarks.lines import missing, plain
from tests.benchmarks.measuring import LEAST_ROUNDS, short

CONVERSIONS: dict[str, Callable[..., None]] = {"localkv.v2": migrate.upgrade, "localkv.v1": migrate.downgrade}


def lines(directory, scale):
    keys = scale.of(100_000, 10_000)
    yield from _convert("SQLite", f"sqlite:///{directory / 'sqlite.sqlite'}", keys)
    if find_spec("turso"):
        yield from _convert("turso", f"sqlite+turso:///{directory / 'turso.sqlite'}", keys)
    else:
        yield missing("turso", "", "not installed")
    url = postgres.database()
    yield from _convert("PostgreSQL", url, keys)
    postgres.drop(url)


def _convert(database, url, keys):
    with LocalKvRepository.open(url) as kv:
        kv.put_many({f"k{number:08}": b"%060d" % number for number in range(keys)})
    engine = open_engine(url)
    durations = defaultdict(list)
    for _ in range(LEAST_ROUNDS):
        for marker, convert in CONVERSIONS.items():
            began = time.perf_counter()
            convert(engine, to=marker)
            durations[marker].append(time.perf_counter() - began)
    engine.dispose()
    for marker, seconds in durations.items():
        yield plain(f"{database}: {short(keys)} keys to {marker}", median(seconds), "s")
