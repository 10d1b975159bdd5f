"""An operator counts dead letters by their reason, and returns or deletes only some of them."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from qstore import Event, InvalidInput, LocalQueueRepository, open_view
from qstore.cli import app
from tests.support.backends import ManualClock, backend_of, parameters
from tests.support.cli_runner import run
from tests.support.looking import view_of

pytestmark = pytest.mark.slow


FAILED: list[tuple[Any, str]] = [
    ({"kind": "charge"}, "KeyError: 'CHF'"),
    ({"data": {"kind": "charge", "text": "\0"}, "kind": "mail"}, "100% full"),
    ('{"kind": "charge"} is only a text', "KeyError: 'CHF' twice"),
    ({"kind": 5}, "KeyError: 'CHF'"),
    ({"kind": "charge"}, ""),
]


def bury(queue: LocalQueueRepository, failed: list[tuple[Any, str]]) -> None:
    for payload, reason in failed:
        queue.send(payload)
        queue.dead_letter(queue.receive()[0], reason)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    with LocalQueueRepository.open(tmp_path, durability="normal") as queue:
        bury(queue, FAILED)
    return tmp_path


def left(place: Path) -> list[int]:
    with open_view(place) as view:
        return [row["id"] for row in view.peek("dead_queue")]


@pytest.mark.parametrize("kind", parameters(("host", "postgres")))
def test_view_chooses_dead_letters(kind: str, tmp_path: Path, clock: ManualClock) -> None:
    with backend_of(kind, tmp_path) as backend:
        queue, transport = backend.localqueue(clock=clock), backend.transport(clock=clock)
        for name, failed in (("placed", FAILED[:2]), ("paid", FAILED[2:])):
            bury(queue, failed)
            transport.publish("order-17", Event(kind=name))
            transport.dead_letter(transport.claim_many("worker", 1)[0], name)
            clock.advance(3600)
        with view_of(kind, backend, clock) as view:

            def ids(queue: str = "localqueue", **filters: Any) -> list[int]:
                return [id for batch in view.dead_letters(queue=queue, **filters).batches(2) for id in batch]

            assert ids() == [1, 2, 3, 4, 5]
            assert ids(reason="KeyError") == [1, 3, 4]
            assert ids(reason="%") == ids(kind="mail") == [2]
            assert ids(reason="keyerror") == ids(kind="5") == []
            assert ids(exact_reason="KeyError: 'CHF'") == [1, 4]
            assert ids(exact_reason="") == [5]
            assert ids(kind="charge") == [1, 5]
            assert ids(older_than=timedelta(minutes=90)) == [1, 2]
            assert ids(kind="charge", older_than=5400) == ids("transport", older_than=5400) == [1]
            assert ids("transport", kind="paid") == [2]
            [most] = view.dead_letters(queue="localqueue").by_reason(1)
            assert (most["reason"], most["count"]) == ("KeyError: 'CHF'", 2)
            assert most["last"] - most["first"] == timedelta(hours=1)
            with pytest.raises(InvalidInput, match="each has its own ids"):
                view.dead_letters()
            pytest.importorskip("pandas")
            assert [list(each["id"]) for each in view.dead_queue(reason="KeyError", chunk=2)] == [[1, 3], [4]]
            assert list(view.dead_messages(kind="paid")["seq"]) == [2]


def test_dead_letters_are_counted_for_each_reason(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts = [json.loads(line) for line in run("dead-letters", place, "--count", "--json").splitlines()]
    assert {each["reason"]: each["count"] for each in counts} == {
        **dict.fromkeys((reason for _, reason in FAILED), 1),
        "KeyError: 'CHF'": 2,
    }
    monkeypatch.setattr("qstore.cli.dead_letters.MOST_REASONS", 1)
    title, _, counted, others, *_ = run("dead-letters", place, "--reason", "KeyError").splitlines()
    assert title == "localqueue: 3 of 5 dead letters"
    assert (counted.split()[0], counted[-15:]) == ("2", "KeyError: 'CHF'")
    assert others.startswith("1 with other reasons")


def test_reasons_beyond_the_cap_are_reported_and_only_count_compares_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalQueueRepository.open(tmp_path, durability="normal") as queue:
        bury(queue, [("x", f"no order {order}") for order in (1, 2, 3, 4, 5, 5)])
    monkeypatch.setattr("qstore.cli.dead_letters.CAP", 3)

    _, _, capped, note, *_ = run("dead-letters", tmp_path).splitlines()
    assert capped.split()[0] == "4"
    assert capped.endswith("no order …")
    assert note == "2 not counted above, because there are more than 3 distinct reasons. To count all, use --count"

    _, _, complete = run("dead-letters", tmp_path, "--count").splitlines()
    assert complete.split()[0] == "6"

    monkeypatch.setattr("qstore.cli.dead_letters.CAP", 5)
    assert "not counted" not in run("dead-letters", tmp_path)


def test_only_the_matching_dead_letters_are_changed(place: Path) -> None:
    assert "2 returned" in run("dead-letters", place, "--reason", "KeyError", "-n", 2, "--redrive")
    assert left(place) == [2, 4, 5]
    asked = CliRunner().invoke(app, ["dead-letters", str(place), "--kind", "charge", "--delete"], input="y\n")
    assert asked.output.startswith("Delete 1 dead letter in ")
    assert left(place) == [2, 4]


@pytest.mark.parametrize("option", [("--reason", "typo"), ("--kind", "typo"), ("--older-than", "1h")])
def test_filter_that_matches_nothing_changes_nothing(place: Path, option: tuple[str, str]) -> None:
    assert "0 of 5 dead letters. To see their reasons" in run("dead-letters", place, *option)
    assert "0 returned" in run("dead-letters", place, *option, "--redrive")
    assert "0 deleted" in run("dead-letters", place, *option, "--delete", "--yes")
    assert "Nothing was deleted" in run("dead-letters", place, *option, "--delete")
    assert len(left(place)) == 5


def test_unclear_choice_is_refused(place: Path) -> None:
    for options in (("--reason", ""), ("--kind", ""), ("--older-than", "soon"), (1, "--kind", "mail"), ("--count",)):
        with pytest.raises(AssertionError, match="InvalidInput"):
            run("dead-letters", place, *options, "--delete", "--yes")
    assert len(left(place)) == 5


def test_error_for_an_id_out_of_range_names_the_argument(place: Path) -> None:
    assert str(CliRunner().invoke(app, ["dead-letters", str(place), str(2**63 + 1)]).exception).startswith("ID: ")
