"""One group to which four clients publish, while four workers handle its messages. Commits wait for the disk."""

import time
from bisect import bisect
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from sqlalchemy import URL

from tests.benchmarks.lines import Line, at_least, at_most, missing, plain
from tests.benchmarks.measuring import Scale
from tests.benchmarks.peers import named
from tests.benchmarks.server_peers import Client, Procrastinate

__all__ = ["busy_group"]

PUBLISHERS = WORKERS = 4
WAITING = 200
"""The number of messages that are published before, so that the group is never empty."""


class Handled(NamedTuple):
    """When a worker claimed and acked a message. `acked` is None if the claim found no message."""

    began: float
    claimed: float
    acked: float | None


def busy_group(url: URL, ours: Callable[[URL], Client], scale: Scale) -> Iterator[Line]:
    """Compare the number of delivered messages with procrastinate, whose `lock=` also keeps the order of a group."""
    seconds = scale.of(8, 3)
    what = f"one group, {PUBLISHERS} publishers, {WORKERS} workers"
    handled = _measure(url, ours, seconds)
    rate = sum(each.acked is not None for each in handled) / seconds
    yield plain(f"{what}: claims without a message while none is in flight", _empty_share(handled), "%", at_most(1))
    if (name := named("procrastinate")) is None:
        yield missing(what, "procrastinate", "not installed: pip install 'qstore[bench]'")
        return
    theirs = sum(each.acked is not None for each in _measure(url, Procrastinate, seconds)) / seconds
    yield plain(
        f"{what}: {rate:.0f} messages/s, {name} with lock= {theirs:.0f}", rate / max(theirs, 0.1), "x", at_least(5)
    )


def _measure(url: URL, client: Callable[[URL], Client], seconds: float) -> list[Handled]:
    with ExitStack() as stack:
        clients = [client(url) for _ in range(PUBLISHERS + WORKERS)]
        for each in clients:
            stack.callback(each.close)
        clients[0].fill(WAITING, 1)
        threads = stack.enter_context(ThreadPoolExecutor(len(clients)))
        until = time.perf_counter() + seconds
        publishing = [threads.submit(_publish, each, until) for each in clients[:PUBLISHERS]]
        working = [threads.submit(_work, each, until) for each in clients[PUBLISHERS:]]
        for done in publishing:
            done.result()
        return [each for done in working for each in done.result()]


def _publish(client: Client, until: float) -> None:
    while time.perf_counter() < until:
        client.fill(1, 1)


def _work(client: Client, until: float) -> list[Handled]:
    handled = []
    while (began := time.perf_counter()) < until:
        taken = client.claim()
        claimed = time.perf_counter()
        if taken is not None:
            client.ack(taken)
        handled.append(Handled(began, claimed, None if taken is None else time.perf_counter()))
    return handled


def _empty_share(handled: list[Handled]) -> float:
    """Return the percentage of the claims without a message, among those during which no message was in flight."""
    flights = sorted((each.began, each.acked) for each in handled if each.acked is not None)
    begins = [began for began, _ in flights]
    ends: list[float] = []
    for _, acked in flights:
        ends.append(max(acked, ends[-1] if ends else acked))  # the latest end so far
    empty = 0
    for each in handled:
        if each.acked is None:
            earlier = bisect(begins, each.claimed)
            empty += not earlier or ends[earlier - 1] < each.began
    return 100 * empty / max(1, empty + len(flights))
