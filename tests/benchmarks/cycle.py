"""The time of publish, claim and ack, compared with the statements of the reference implementation."""

from collections.abc import Iterator
from pathlib import Path

from qstore import Event, TransportRepository
from qstore.backends.sqlite.file import Durability
from tests.benchmarks.lines import Limit, Line, at_most, slower
from tests.benchmarks.measuring import Scale, interleaved, turns_per_checkpoint
from tests.benchmarks.raw import EVENT, RawTransport

__all__ = ["GROUPS", "PAGES", "cycles", "event_of", "lines"]

GROUPS = 50
"""Number of groups for the existing and the new messages."""

PAGES = 19
"""Pages that a publish, a claim and an ack write in an empty store."""

SETTINGS: tuple[tuple[int, Durability, Limit], ...] = (
    (0, "normal", at_most(1.6)),
    (0, "full", at_most(1.2)),
    (200, "normal", at_most(1.1)),
    (200, "full", at_most(1.1)),
)


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure new files: an empty store, and one with waiting messages."""
    for standing, durability, limit in SETTINGS:
        name = f"{standing}-{durability}"
        what = f"publish+claim+ack, {f'{standing} standing' if standing else 'empty'}, {durability.upper()}"
        yield _line(directory / name, scale, what, standing, durability, limit)


def _line(stem: Path, scale: Scale, what: str, standing: int, durability: Durability, limit: Limit) -> Line:
    raw = RawTransport(stem.with_suffix(".raw"), durability)
    with TransportRepository.open(stem.with_suffix(".sqlite"), durability=durability) as ours:
        for number in range(standing):
            raw.publish(f"group{number % GROUPS}", EVENT)
            ours.publish(f"group{number % GROUPS}", event_of(EVENT))
        times = 100 if durability == "normal" else 10
        figures = interleaved(
            {
                "raw sqlite3": lambda times: raw.cycle(times, groups=GROUPS),
                "ours": lambda times: cycles(ours, event_of(EVENT), times),
            },
            scale,
            times=times,
            turns=turns_per_checkpoint(durability, pages=times * PAGES),
        )
    raw.close()
    return slower(what, figures, "ours", "raw sqlite3", limit)


def event_of(text: str) -> Event:
    """Return an event as a caller creates it."""
    return Event.model_validate_json(text)


def cycles(transport: TransportRepository[Event], event: Event, times: int) -> None:
    """Publish, claim and ack messages, in each group in turn."""
    for number in range(times):
        transport.publish(f"group{number % GROUPS}", event)
        lease = transport.claim("worker", 30)
        assert lease is not None
        transport.ack(lease)
