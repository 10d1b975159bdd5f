"""The rows that a worker stores for a call fit into `max_allowed_packet`, so that limit repeats no task."""

import pytest

from qstore import Reject, steps
from qstore.backends.mysql.server import server_of
from tests.support import mysql

pytestmark = pytest.mark.mysql

LARGEST = 50_000
"""About the most bytes that the server of these tests takes in a value."""


@pytest.fixture(autouse=True)
def small_packets(ledger) -> None:
    with ledger.engine.connect() as connection:
        server_of(connection).max_packet = 2 * LARGEST + 10_000


def test_a_result_that_is_too_large_makes_a_dead_letter_without_a_retry(ledger) -> None:
    runs = []

    @ledger.tasks.task(keep_result=600)
    def export(size: int) -> str:
        runs.append(size)
        return "x" * size

    large = export.send(ledger.engine, 2 * LARGEST)
    fitting = export.send(ledger.engine, LARGEST)
    ledger.drain()
    assert ledger.status(large).state == "dead"
    assert "max_allowed_packet" in ledger.status(large).error
    assert export.result(ledger.engine, fitting) == "x" * LARGEST
    assert sorted(runs) == [LARGEST, 2 * LARGEST]


def test_a_step_whose_result_is_too_large_is_not_repeated(ledger) -> None:
    runs = []

    def render() -> str:
        runs.append("render")
        return "x" * 60_000

    @ledger.tasks.task(atomic=False)
    def export() -> None:
        steps.run("render", render)

    sent = export.send(ledger.engine)
    ledger.drain()
    assert ledger.status(sent).state == "dead"
    assert "max_allowed_packet" in ledger.status(sent).error
    assert runs == ["render"]


class RefusedError(Exception):
    def __init__(self, body: str) -> None:
        super().__init__(body)
        self.status = 413


def test_an_error_of_a_step_that_is_too_large_is_replayed_in_part(ledger) -> None:
    seen: list[object] = []

    def upload() -> None:
        seen.append("upload")
        raise ExceptionGroup("parts", [RefusedError("ä" * 20_000) for _ in range(3)])

    @ledger.tasks.task(atomic=False)
    def export() -> None:
        try:
            steps.run("upload", upload)
        except* RefusedError as errors:
            seen.append(vars(errors.exceptions[0])["status"])
        steps.wait("approval", "approved", 600)

    sent = export.send(ledger.engine)
    ledger.drain()
    ledger.tasks.signal(ledger.engine, "approved")
    ledger.drain()
    assert ledger.status(sent).state == "succeeded"
    assert seen == ["upload", 413, 413]


def test_a_call_succeeds_without_arguments_whose_escapes_are_too_large(ledger, caplog) -> None:
    @ledger.tasks.task(keep_result=600)
    def count(text: str) -> int:
        return len(text)

    sent = count.send(ledger.engine, "ä" * 20_000)
    ledger.drain()
    status = ledger.status(sent)
    assert (status.state, status.attempts, status.arguments) == ("succeeded", 1, None)
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def stored_reason(ledger) -> str:
    tables = [table for table in ledger.metadata.tables if table.endswith("dead_letters")]
    [(reason,)] = mysql.rows(ledger.url, " UNION ALL ".join(f"SELECT reason FROM {table}" for table in tables))
    return str(reason)


@pytest.mark.parametrize("queue", ["default", "orders"])
@pytest.mark.parametrize(("length", "stored_length"), [(LARGEST // 2, LARGEST // 2), (LARGEST, 2000)])
def test_only_a_reason_that_is_too_large_is_shortened(ledger, queue, length, stored_length) -> None:
    @ledger.tasks.task(queue=queue)
    def import_prices() -> None:
        raise Reject("ä" * length)

    sent = import_prices.send(ledger.engine)
    ledger.drain()
    assert ledger.status(sent).state == "dead"
    assert len(stored_reason(ledger)) == stored_length


def test_undos_run_after_a_reason_whose_escapes_are_too_large(ledger) -> None:
    undone: list[str] = []

    @ledger.tasks.task(atomic=False)
    def book() -> None:
        steps.options(undo=undone.append).run("reserve", lambda: "seat")
        raise Reject("ä" * 20_000)

    sent = book.send(ledger.engine)
    ledger.drain()
    assert (ledger.status(sent).state, undone) == ("dead", ["seat"])
    assert stored_reason(ledger).startswith("ä" * 1000)
