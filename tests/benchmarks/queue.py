"""Whether a receive takes as long with many messages that are due, in flight or expired, and the time of a cycle."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from qstore import LocalQueueRepository
from qstore.backends.sqlite.file import Durability
from tests.benchmarks.filling import fill_raw_queue, filled_queue
from tests.benchmarks.lines import Line, at_most, plain, slower
from tests.benchmarks.measuring import Contender, Scale, interleaved, short, turns_per_checkpoint
from tests.benchmarks.raw import EVENT, RawQueue

__all__ = ["lines"]

FEW = 1000
EACH_ROUND = 50
"""Receives in each round. With ten messages each, they receive half of the small store, which is then filled again."""


class Receiving:
    """Receives messages from a store, and afterwards restores them.

    The receives are timed together with a checkpoint of the pages that they have written. Automatic checkpoints would
    happen in only some of the rounds, and the median would depend on how many these are.
    """

    def __init__(self, path: Path, max_messages: int) -> None:
        self.queue = LocalQueueRepository.open(f"sqlite:///{path}", durability="normal")
        self.max_messages = max_messages
        self._handles: list[str] = []
        self._connection = sqlite3.connect(path)

    def close(self) -> None:
        """Close the store."""
        self._connection.close()
        self.queue.close()

    def contender(self) -> Contender:
        """Return the contender to measure."""
        return Contender(self._receive, before=self._restore)

    def _receive(self, times: int) -> None:
        for _ in range(times):
            received = self.queue.receive(self.max_messages)
            assert len(received) == self.max_messages
            self._handles += [message.receipt_handle for message in received]
        self._checkpoint()

    def _restore(self, times: int) -> None:
        if self._handles:
            self.queue.send_many([EVENT] * len(self._handles))
            self.queue.ack_many(self._handles)
        self._handles.clear()
        self._checkpoint()

    def _checkpoint(self) -> None:
        [(_, written, copied)] = self._connection.execute("PRAGMA wal_checkpoint").fetchall()
        assert copied == written


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure receives of one and ten messages in different stores, and send, receive and ack in an empty store."""
    many, expired = scale.of(1_000_000), scale.of(100_000)
    paths = {
        f"{short(FEW)} due": filled_queue(directory / "few.sqlite", due=FEW),
        f"{short(many // 10)} due": filled_queue(directory / "more.sqlite", due=many // 10),
        f"{short(many)} due": filled_queue(directory / "many.sqlite", due=many),
        f"{short(many)} in flight": filled_queue(directory / "flight.sqlite", due=FEW, in_flight=many),
        f"{short(expired)} expired": filled_queue(directory / "expired.sqlite", due=FEW, expired=expired),
    }
    few, *others = paths
    yield _first_after_expiry(paths[others[-1]], short(expired))
    for max_messages in (1, 10):
        with ExitStack() as stack:
            receiving = {name: Receiving(path, max_messages) for name, path in paths.items()}
            for each in receiving.values():
                stack.enter_context(closing(each))
            contenders = {name: each.contender() for name, each in receiving.items()}
            figures = interleaved(contenders, scale, times=scale.of(EACH_ROUND))
        for name in others:
            yield slower(f"receive({max_messages}), {name}, NORMAL", figures, name, few, at_most(1.5, must=True))
    yield _purge(directory, scale.of(500_000))
    yield _cycle(directory, "normal", scale)
    yield _cycle(directory, "full", scale)


def _first_after_expiry(path: Path, expired: str) -> Line:
    """Measure the first receive after many visibility timeouts have expired."""
    with LocalQueueRepository.open(f"sqlite:///{path}", durability="normal") as queue:
        began = time.perf_counter()
        [message] = queue.receive()
        took = time.perf_counter() - began
        queue.nack(message.receipt_handle)
    return plain(f"first receive after {expired} expired", took * 1000, "ms")


def _purge(directory: Path, messages: int) -> Line:
    """Compare a purge with a plain DELETE in the table of the reference implementation."""
    ours, raw = [], []
    for number in range(5):
        path = filled_queue(directory / f"purge-{number}.sqlite", due=messages)
        with LocalQueueRepository.open(f"sqlite:///{path}", durability="normal") as queue:
            queue.receive()
            began = time.perf_counter()
            assert queue.purge() == messages
            ours.append((time.perf_counter() - began) * 1e6)
        plain_queue = RawQueue(directory / f"delete-{number}.sqlite", "normal")
        fill_raw_queue(plain_queue.connection, messages)
        began = time.perf_counter()
        plain_queue.connection.execute("DELETE FROM messages")
        raw.append((time.perf_counter() - began) * 1e6)
        plain_queue.close()
    return slower(f"purge of {short(messages)}", {"ours": ours, "DELETE": raw}, "ours", "DELETE", at_most(1.5))


def _cycle(directory: Path, durability: Durability, scale: Scale) -> Line:
    raw = RawQueue(directory / f"raw-{durability}.sqlite", durability)
    with LocalQueueRepository.open(f"sqlite:///{directory}/cycle-{durability}.sqlite", durability=durability) as ours:

        def cycle(times: int) -> None:
            for _ in range(times):
                ours.send(EVENT)
                [message] = ours.receive()
                ours.ack(message.receipt_handle)

        times = 200 if durability == "normal" else 10
        turns = turns_per_checkpoint(durability, pages=times * 12)  # the pages in tests/plans/costs.txt
        figures = interleaved({"raw sqlite3": raw.cycle, "ours": cycle}, scale, times=times, turns=turns)
    raw.close()
    what = f"send+receive+ack, empty, {durability.upper()}"
    return slower(what, figures, "ours", "raw sqlite3", at_most(1.45))
