"""The time of payloads of 100 B, 4 KiB and 64 KiB, also with other page sizes and checkpoint intervals."""

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count, product
from pathlib import Path
from unittest.mock import patch

from qstore import Event, LocalKvRepository, TransportRepository
from qstore.backends.sqlite import file as sqlite
from qstore.backends.sqlite.file import Durability
from tests.benchmarks.cycle import GROUPS, cycles
from tests.benchmarks.lines import Line, slower
from tests.benchmarks.measuring import Scale, Work, interleaved
from tests.benchmarks.raw import RawKv, RawTransport

__all__ = ["lines"]

PAYLOADS = {"100 B": 100, "4 KiB": 4096, "64 KiB": 65_536}
PAGES = (1024, 4096)
CHECKPOINTS = (2, 16)
"""MiB of WAL."""

DEFAULT = "default settings"


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Compare each payload with raw sqlite3. In a full run, also compare other settings with the defaults."""
    for name, size in PAYLOADS.items():
        for durability in scale.durabilities:
            yield from _payload(directory, scale, name, size, durability)
    if not scale.quick:
        for (name, size), durability in product(PAYLOADS.items(), scale.durabilities):
            yield from _variants(directory, scale, name, size, durability)


def _payload(directory: Path, scale: Scale, name: str, size: int, durability: Durability) -> Iterator[Line]:
    stem = f"{size}-{durability}"
    filling = durability == "normal" and not scale.quick
    log = sqlite.CHECKPOINT[durability]  # a round that writes this many bytes includes a checkpoint
    raw = RawTransport(directory / f"{stem}.raw", durability)
    raw_kv = RawKv(directory / f"{stem}-kv.raw", durability)
    event = _event(size)
    text = event.model_dump_json()

    with (
        TransportRepository.open(directory / f"{stem}.sqlite", durability=durability) as transport,
        LocalKvRepository.open(f"sqlite:///{directory}/{stem}-kv.sqlite", durability=durability) as kv,
    ):
        contenders: dict[str, Work] = {
            "raw sqlite3": lambda times: raw.cycle(times, text, GROUPS),
            "ours": lambda times: cycles(transport, event, times),
        }
        figures = interleaved(contenders, scale, times=log // _cycle(size) if filling else 10)
        yield slower(f"publish+claim+ack of {name}, {durability.upper()}", figures, "ours", "raw sqlite3")
        puts = {"raw sqlite3": _puts(raw_kv, size), "ours": _puts(kv, size)}
        figures = interleaved(puts, scale, times=log // (4096 + size) if filling else 10)
        yield slower(f"put of {name}, {durability.upper()}", figures, "ours", "raw sqlite3")
    raw.close()
    raw_kv.close()


def _variants(directory: Path, scale: Scale, name: str, size: int, durability: Durability) -> Iterator[Line]:
    event = _event(size)
    with ExitStack() as stack:
        contenders: dict[str, Work] = {}
        for number, (page, checkpoint) in enumerate([(0, 0), *product(PAGES, CHECKPOINTS)]):
            path = directory / f"{size}-{durability}-{number}.sqlite"
            transport = stack.enter_context(_opened(path, durability, page, checkpoint))
            label = f"pages of {page}, checkpoints of {checkpoint} MiB" if number else DEFAULT
            contenders[label] = lambda times, transport=transport: cycles(transport, event, times)  # type: ignore[misc]  # its default
        often = CHECKPOINTS[-1] * 1024 * 1024 // _cycle(size) if durability == "normal" else 10
        figures = interleaved(contenders, scale, times=often)
    for label in contenders:
        if label != DEFAULT:
            yield slower(f"{name}, {durability.upper()}, {label}", figures, label, DEFAULT)


def _opened(path: Path, durability: Durability, page: int, checkpoint: int) -> TransportRepository[Event]:
    """Create a store with other settings. Its only connection is opened here, and stays open."""
    with (
        patch.object(sqlite, "PAGE_SIZE", page or sqlite.PAGE_SIZE),
        patch.dict(sqlite.CHECKPOINT, {durability: checkpoint * 1024 * 1024 or sqlite.CHECKPOINT[durability]}),
    ):
        transport = TransportRepository.open(path, durability=durability)
        cycles(transport, _event(1), 1)
    return transport


def _cycle(size: int) -> int:
    """Return about how many bytes a cycle writes to the WAL."""
    return 20 * 1024 + 2 * size


def _event(size: int) -> Event:
    return Event(kind="placed", data={"text": "x" * size})


def _puts(kv: LocalKvRepository | RawKv, size: int) -> Work:
    numbers = count()

    def run(times: int) -> None:
        for number in range(times):
            kv.put(f"k{number:08}", b"%012d" % next(numbers) * (size // 12 + 1))

    return run
