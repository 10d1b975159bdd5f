"""Whether claim and ack take as long with a million messages as with a hundred."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from qstore import NATIVE, Event, Lease, TransportRepository
from qstore.backends.sql import Statement
from qstore.backends.sqlite.file import Durability
from qstore.transport.sqlite import statements
from tests.benchmarks.filling import filled_transport
from tests.benchmarks.lines import Line, at_least, at_most, faster, slower
from tests.benchmarks.measuring import Contender, Contenders, Figures, Scale, interleaved, short, turns_per_checkpoint
from tests.benchmarks.raw import EVENT
from tests.support.reference import ReferenceTransport

__all__ = ["lines"]

FEW = 100
EACH_TURN = 80
"""Claims in each turn. The small store has more messages than that."""

PAGES = 11
"""Pages that a claim and an ack write."""

GROWN = "claim+ack, {messages} messages, {groups} groups, {parked} parked, {durability}"


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure the repository with both durabilities, and only the SELECT of a claim against the reference statement."""
    parked = groups = scale.of(100_000, 20_000)
    messages = scale.of(1_000_000, 200_000)
    large = filled_transport(directory / "large.sqlite", messages=messages - parked, groups=groups, parked=parked)
    sizes = {"messages": short(messages), "groups": short(groups), "parked": short(parked)}
    for durability in ("normal", "full"):
        small = filled_transport(directory / f"small-{durability}.sqlite", messages=FEW, groups=FEW // 10)
        yield _grown(small, large, durability, scale, GROWN.format(**sizes, durability=durability.upper()))
    yield _attempts(filled_transport(directory / "attempts.sqlite", messages=20_000, groups=10_000), scale)
    with closing(sqlite3.connect(large, isolation_level=None)) as connection:
        figures = _choices(connection, scale)
    what = f"SELECT of a claim, {short(messages)} messages, {short(parked)} parked"
    # The time of the reference statement depends on the number of messages. The limit is for a million.
    limit = at_least(10_000 * messages / 1_000_000)
    yield faster(what, figures, "ours", "the reference statement", limit)


def _grown(small: Path, large: Path, durability: Durability, scale: Scale, what: str) -> Line:
    with (
        TransportRepository.open(small, durability=durability) as few,
        TransportRepository.open(large, durability=durability) as many,
    ):
        kept = [FEW]

        def refill(times: int) -> None:
            few.publish_many((f"g{n % (FEW // 10)}", _event()) for n in range(FEW - kept[0]))
            kept[0] = FEW - times

        figures = interleaved(
            {
                f"the same with {FEW}": Contender(lambda times: _claim_and_ack(few, times), before=refill),
                "large": lambda times: _claim_and_ack(many, times),
            },
            scale,
            times=EACH_TURN,
            turns=scale.of(turns_per_checkpoint(durability, pages=EACH_TURN * PAGES), 1),
        )
        return slower(what, figures, "large", f"the same with {FEW}", at_most(1.5, must=True))


def _attempts(path: Path, scale: Scale) -> Line:
    """Compare a claim with one whose SELECT does not read the number of attempts."""
    text = statements.NEXT.text.replace(statements.ENDED_ATTEMPTS, "0")
    assert text != statements.NEXT.text
    without = Statement(text)
    with TransportRepository.open(path, durability="normal") as transport:
        leases: list[Lease[Event]] = []

        def replace_claimed(_: int) -> None:
            transport.ack_many(leases)
            transport.publish_many((lease.group_id, _event()) for lease in leases)
            leases.clear()

        def claim(times: int) -> None:
            leases.extend(lease for _ in range(times) if (lease := transport.claim("worker", 30)))

        def claim_without(times: int) -> None:
            with patch.object(statements, "NEXT", without):
                claim(times)

        figures = interleaved(
            {
                "without attempts": Contender(claim_without, before=replace_claimed),
                "ours": Contender(claim, before=replace_claimed),
            },
            scale,
            times=EACH_TURN,
        )
        return slower("claim, with the number of attempts", figures, "ours", "without attempts", at_most(1.05))


def _choices(connection: sqlite3.Connection, scale: Scale) -> Figures:
    """Compare the SELECT of the reference implementation with qstore's. Both are read-only, on one connection."""
    sql = NATIVE.of("transport").render(statements.NEXT.text)
    [schema_version] = connection.execute("PRAGMA schema_version").fetchone()
    binds = {"now": time.time(), "min_priority": 0, "schema_version": schema_version}

    def ours(times: int) -> None:
        for _ in range(times):
            assert connection.execute(sql, binds).fetchone()

    def reference(times: int) -> None:
        for _ in range(times):
            now = time.time()
            assert connection.execute(ReferenceTransport.SELECT, (now, now, 0)).fetchone()

    contenders: Contenders = {"ours": ours, "the reference statement": Contender(reference, times=1)}
    return interleaved(contenders, scale, times=100)


def _event() -> Event:
    return Event.model_validate_json(EVENT)


def _claim_and_ack(transport: TransportRepository[Event], times: int) -> None:
    for _ in range(times):
        lease = transport.claim("worker", 30)
        assert lease is not None
        transport.ack(lease)
