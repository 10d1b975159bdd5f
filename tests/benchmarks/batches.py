"""What batches of 100 save, and what group commit saves if 64 threads share a repository, with FULL.

The benefit of group commit depends on the time to wake a thread, compared with the time of a sync. So the baseline is
raw sqlite3 in one writer thread that commits for 64 other threads.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from queue import Empty, SimpleQueue
from sqlite3 import Connection
from threading import Lock, Thread
from typing import NamedTuple

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository
from tests.benchmarks.cycle import event_of
from tests.benchmarks.lines import Line, at_least, faster
from tests.benchmarks.measuring import Contender, Contenders, Scale, interleaved
from tests.benchmarks.raw import EVENT, RawKv, RawQueue, RawTransport

__all__ = ["lines"]

BATCH = 100
THREADS = 64


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Compare single calls with batches of 100, and one thread with 64."""
    with ExitStack() as stack:
        transport = stack.enter_context(TransportRepository.open(directory / "transport.sqlite"))
        queue = stack.enter_context(LocalQueueRepository.open(directory))
        kv = stack.enter_context(LocalKvRepository.open(directory))
        event = event_of(EVENT)
        numbers = count()

        def keys(many: int) -> dict[str, bytes]:
            return {f"k{next(numbers) % 10_000:08}": b"%012d" % next(numbers) for _ in range(many)}

        singles: dict[str, Callable[[], object]] = {
            "publish": lambda: transport.publish("group", event),
            "send": lambda: queue.send(EVENT),
            "put": lambda: kv.put(*next(iter(keys(1).items()))),
        }
        many: dict[str, Callable[[], object]] = {
            "publish": lambda: transport.publish_many([("group", event)] * BATCH),
            "send": lambda: queue.send_many([EVENT] * BATCH),
            "put": lambda: kv.put_many(keys(BATCH)),
        }
        for name, single in singles.items():
            contenders: Contenders = {
                "single calls": _repeated(single),
                "many": Contender(_repeated(many[name], each=BATCH), times=BATCH),
            }
            figures = interleaved(contenders, scale, times=3)
            yield faster(f"{name}_many of {BATCH}, FULL", figures, "many", "single calls", at_least(8))
        raw_transport = stack.enter_context(closing(RawTransport(directory / "raw_transport.sqlite")))
        raw_queue = stack.enter_context(closing(RawQueue(directory / "raw_queue.sqlite")))
        raw_kv = stack.enter_context(closing(RawKv(directory / "raw_kv.sqlite")))
        plain: dict[str, Plain] = {
            "publish": Plain(raw_transport.connection, lambda: raw_transport.publish("group", EVENT)),
            "send": Plain(raw_queue.connection, lambda: raw_queue.send(EVENT)),
            "put": Plain(raw_kv.connection, lambda: raw_kv.put(*next(iter(keys(1).items())))),
        }
        with ThreadPoolExecutor(THREADS) as threads:
            for name in singles if not scale.quick else ("publish",):
                yield from _threads(threads, name, singles[name], plain[name], scale)


class Plain(NamedTuple):
    """A write with plain sqlite3, and its connection."""

    connection: Connection
    write: Callable[[], None]


def _threads(
    threads: ThreadPoolExecutor, name: str, call: Callable[[], object], plain: Plain, scale: Scale
) -> Iterator[Line]:
    calls: SimpleQueue[Lock | None] = SimpleQueue()

    def written() -> None:
        done = Lock()
        done.acquire()
        calls.put(done)
        done.acquire()

    def concurrently(call: Callable[[], object]) -> Contender:
        def all_at_once(times: int) -> None:
            each = _repeated(call)
            for done in [threads.submit(each, times // THREADS) for _ in range(THREADS)]:
                done.result()

        return Contender(all_at_once, times=50 * THREADS)

    behind_one = f"raw sqlite3, {THREADS} threads with one writer thread"
    contenders: Contenders = {
        "one thread": _repeated(call),
        "threads": concurrently(call),
        "raw sqlite3, one thread": _repeated(plain.write),
        behind_one: concurrently(written),
    }
    writer = Thread(target=_write_for_all, args=(plain, calls))
    writer.start()
    try:
        figures = interleaved(contenders, scale, times=5)
    finally:
        calls.put(None)
        writer.join()
    what = f"{name}, {THREADS} threads, FULL"
    yield faster(what, figures, "threads", behind_one, at_least(0.6))
    yield faster(what, figures, "threads", "one thread", at_least(8, aim=12))
    yield faster(f"{what}, {behind_one}", figures, behind_one, "raw sqlite3, one thread")


def _write_for_all(plain: Plain, calls: SimpleQueue[Lock | None]) -> None:
    """Run the writes of other threads until the queue returns None. All queued writes share a transaction."""
    execute = plain.connection.execute
    while (done := calls.get()) is not None:
        execute("BEGIN IMMEDIATE")
        written = []
        while done is not None:
            execute("SAVEPOINT one")
            plain.write()
            execute("RELEASE one")
            written.append(done)
            try:
                done = calls.get_nowait()
            except Empty:
                break
        execute("COMMIT")
        for each in written:
            each.release()


def _repeated(call: Callable[[], object], each: int = 1) -> Callable[[int], None]:
    """Repeat a call that counts as `each` pieces of work."""

    def run(times: int) -> None:
        for _ in range(max(1, times // each)):
            call()

    return run
