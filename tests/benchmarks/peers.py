"""Other durable queues on SQLite, with the same durability.

The transport delivers the messages of a group in order. The other queues do not. So they are also compared with
the localqueue, which has similar guarantees.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from itertools import count
from pathlib import Path
from typing import NamedTuple

from qstore import LocalQueueRepository, TransportRepository
from qstore.backends.sqlite.file import Durability
from tests.benchmarks import peer_clients
from tests.benchmarks.cycle import cycles, event_of
from tests.benchmarks.lines import Limit, Line, at_least, faster, missing, plain
from tests.benchmarks.measuring import Contender, Scale, interleaved
from tests.benchmarks.peer_clients import Opened
from tests.benchmarks.raw import EVENT

__all__ = ["QUEUES", "Peer", "distinct_puts", "lines", "named", "queue_cycles", "repeated"]


class Peer(NamedTuple):
    """A package, the guarantees that it lacks, and a function that uses it."""

    package: str
    module: str
    opened: Opened
    lacks: str
    acknowledges: bool = True
    by_group: bool = False

    @property
    def equal(self) -> bool:
        """Whether it has our guarantees, so that we must be faster."""
        return self.acknowledges and self.by_group


QUEUES = (
    Peer("litequeue", "litequeue", peer_clients.litequeue, "leases do not expire, no order by group"),
    Peer("persist-queue", "persistqueue", peer_clients.persistqueue, "one process, no leases, no order by group"),
    Peer(
        "huey",
        "huey.storage",
        peer_clients.huey,
        "no acks: a received message is deleted. No order by group",
        acknowledges=False,
    ),
    Peer(
        "diskcache",
        "diskcache",
        peer_clients.diskcache_queue,
        "no acks: a received message is deleted. No order by group",
        acknowledges=False,
    ),
)


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure one message in each queue."""
    equal = sum(peer.equal for peer in QUEUES)
    yield plain("peers that acknowledge and keep order by group", equal, f"of {len(QUEUES)}")
    for durability in scale.durabilities:
        yield from _queues(directory, durability, scale)


def named(package: str) -> str | None:
    """Return a package with its version, if it is installed."""
    try:
        return f"{package} {version(package)}"
    except PackageNotFoundError:
        return None


def _queues(directory: Path, durability: Durability, scale: Scale) -> Iterator[Line]:
    what = f"one message, {durability.upper()}"
    with ExitStack() as stack:
        entered = _entered(QUEUES, directory / f"queues-{durability}", durability, stack)
        transport = stack.enter_context(
            TransportRepository.open(directory / f"{durability}.sqlite", durability=durability)
        )
        event = event_of(EVENT)
        entered["transport"] = Contender(lambda times: cycles(transport, event, times))
        queue = stack.enter_context(
            LocalQueueRepository.open(f"sqlite:///{directory}/{durability}-queue.sqlite", durability=durability)
        )
        entered["localqueue"] = Contender(lambda times: queue_cycles(queue, times))
        figures = interleaved(entered, scale, times=scale.of(50, 10) if durability == "normal" else 3)
    for peer in QUEUES:
        name = named(peer.package)
        if name is None:
            yield missing(
                what, peer.package, f"not installed: pip install 'qstore[bench]'. {peer.package}: {peer.lacks}"
            )
            continue
        note = f"{peer.package}: {peer.lacks}" if durability == "normal" else ""
        ahead: Limit | None = at_least(1) if peer.equal else None
        yield faster(f"{what}, transport", figures, "transport", name, ahead)
        yield faster(f"{what}, localqueue", figures, "localqueue", name, note=note)


def _entered(
    peers: tuple[Peer, ...], directory: Path, durability: Durability, stack: ExitStack
) -> dict[str, Contender]:
    """Open the installed packages, each in its own directory."""
    entered = {}
    for peer in peers:
        name = named(peer.package)
        if name is None:
            continue
        own = directory / peer.package
        own.mkdir(parents=True)
        call, clean, close = peer.opened(import_module(peer.module), own, durability)
        stack.callback(close)
        entered[name] = Contender(repeated(call), before=lambda _, clean=clean: clean())  # type: ignore[misc]  # its default
    return entered


def repeated(call: Callable[[], object]) -> Callable[[int], None]:
    def run(times: int) -> None:
        for _ in range(times):
            call()

    return run


def queue_cycles(queue: LocalQueueRepository, times: int) -> None:
    for _ in range(times):
        queue.send(EVENT)
        [message] = queue.receive()
        queue.ack(message.receipt_handle)


def distinct_puts(put: Callable[[str, bytes], object]) -> Callable[[int], None]:
    numbers = count()

    def run(times: int) -> None:
        for number in range(times):
            put(f"k{number:08}", b"%012d" % next(numbers))

    return run
