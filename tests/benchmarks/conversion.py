"""How long the conversion of a localkv to `localkv.v2`, and back, keeps its writers waiting."""

from importlib.util import find_spec
from statistics import median

from qstore import LocalKvRepository, migrate, open_engine
from tests.benchmarks.lines import missing, plain
from tests.benchmarks.measuring import interleaved, short
from tests.support import postgres


def lines(directory, scale):
    yield from _convert("SQLite", f"sqlite:///{directory / 'sqlite.sqlite'}", scale)
    if find_spec("turso"):
        yield from _convert("turso", f"sqlite+turso:///{directory / 'turso.sqlite'}", scale)
    else:
        yield missing("turso", "", "not installed")
    url = postgres.database()
    yield from _convert("PostgreSQL", url, scale)
    postgres.drop(url)


def _convert(database, url, scale):
    keys = scale.of(100_000, 10_000)
    with LocalKvRepository.open(url) as kv:
        kv.put_many({f"k{number:08}": b"%060d" % number for number in range(keys)})
    engine = open_engine(url)
    conversions = {
        "localkv.v2": lambda _: migrate.upgrade(engine, to="localkv.v2"),
        "localkv.v1": lambda _: migrate.downgrade(engine, to="localkv.v1"),
    }
    durations = interleaved(conversions, scale, times=1)
    engine.dispose()
    for marker, microseconds in durations.items():
        yield plain(f"{database}: {short(keys)} keys to {marker}", median(microseconds) / 1e6, "s")
