"""The activity store after a million messages: the size of its tables, and the processor time of its calls."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from sqlalchemy import Engine, MetaData, create_engine, func, select

from qstore import migrate, mount, open_engine
from qstore.activity import Attempt, Total
from qstore.activity.pruning import MOST_ATTEMPTS
from tests.benchmarks.lines import Line, at_most, plain, slower
from tests.benchmarks.measuring import Scale, short
from tests.support import postgres

__all__ = ["lines"]

MESSAGES, RECORDS, ROUNDS = 1000, 100, 15
"""The messages between two calls of `prune`, the single records in a round, and the rounds."""


class Store:
    """A queue whose worker only writes to the activity store. Each fifth message fails."""

    def __init__(self, engine: Engine, prefix: str, history: float) -> None:
        self.engine, self.history, self.ids = engine, history, count(1)
        self.stores = mount(MetaData(), prefix=prefix, queues=["mail"])
        migrate.upgrade(engine, naming=self.stores.naming)
        self.queue = self.stores.localqueue(engine, name="mail")

    def attempts(self, number: int) -> list[Attempt]:
        ids = [next(self.ids) for _ in range(number)]
        return [
            Attempt("mail", id, None, "send", 1, "succeeded", "w", 0.01)
            if id % 5
            else Attempt("mail", id, None, "send", 1, "failed", "w", 0.01, "KeyError: 'to'", "line\n" * 60)
            for id in ids
        ]

    def write(self, number: int = MESSAGES) -> None:
        self.queue.activity.record_many(self.attempts(number))
        self.queue.activity.add_totals([Total("mail", "send", number * 4 // 5, number // 5)])

    def record(self) -> None:
        for attempt in self.attempts(RECORDS):
            self.queue.activity.record(attempt)

    def prune(self) -> int:
        return self.queue.activity.prune(self.queue, history=self.history)

    def count(self, outcome: str) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(select(func.count()).where(self.stores.ActivityAttempt.outcome == outcome)) or 0


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Fill a store as a worker would, and compare it with a new one that deletes as many successes by their age."""
    with _disposed(open_engine(directory / "shop.sqlite", durability="normal")) as engine:
        yield from _compare("SQLite", engine, scale.of(1_000_000, 150_000), time.process_time)
    url = postgres.empty_database()
    with _disposed(create_engine(url.set(drivername="postgresql+psycopg"), pool_size=1)) as engine:
        yield from _compare("PostgreSQL", engine, scale.of(200_000, 150_000), _with_server(engine))
    postgres.drop(url)


@contextmanager
def _disposed(engine: Engine) -> Iterator[Engine]:
    try:
        yield engine
    finally:
        engine.dispose()


def _with_server(engine: Engine) -> Callable[[], float]:
    """Return a clock of the processor time here and in the server. For a server elsewhere, it is the elapsed time."""
    with engine.connect() as connection:
        process = Path("/proc", str(connection.scalar(select(func.pg_backend_pid()))))
    if not (process / "schedstat").exists() or "postgres" not in (process / "comm").read_text():
        return time.perf_counter
    return lambda: time.process_time() + int((process / "schedstat").read_text().split()[0]) / 1e9


def _compare(database: str, engine: Engine, messages: int, clock: Callable[[], float]) -> Iterator[Line]:
    stores = {"full": Store(engine, "full_", 86_400), "new": Store(engine, "new_", 0)}
    for _ in range(messages // MESSAGES):
        stores["full"].write()
        stores["full"].prune()
    for outcome in ("succeeded", "failed"):
        what = f"{database}: attempts that have {outcome}, after {short(messages)} messages"
        yield plain(what, stores["full"].count(outcome), "rows", at_most(MOST_ATTEMPTS, must=True))
    records: dict[str, list[float]] = {name: [] for name in stores}
    prunes: dict[str, list[float]] = {name: [] for name in stores}
    for _ in range(ROUNDS):
        for name, store in stores.items():
            store.write(MESSAGES - RECORDS)
            began = clock()
            store.record()
            recorded = clock()
            deleted = store.prune()
            prunes[name].append((clock() - recorded) * 1e6 / deleted)
            records[name].append((recorded - began) * 1e6 / RECORDS)
    yield slower(f"{database}: record", records, "full", "new", at_most(1.3))
    yield slower(f"{database}: prune, for each deleted row", prunes, "full", "new", at_most(2))
