"""Claim and receive return the same row as the reference statement, whatever other programs have written.

`python -m tests.concurrency.differential` runs for longer.
"""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from qstore import NATIVE, TransportRepository
from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement
from qstore.formats import FORMATS
from qstore.localqueue.sqlite import statements as localqueue
from qstore.transport.sqlite import statements as transport
from tests.concurrency.differential import KINDS, pair
from tests.support import histories

pytestmark = pytest.mark.slow


MODULES: dict[str, Any] = {"transport": transport, "localqueue": localqueue}


@pytest.mark.parametrize("store", KINDS)
def test_result_equals_the_reference_after_any_writes_of_another_program(tmp_path: Path, store: str) -> None:
    with pair(KINDS[store], tmp_path) as stores:
        for seed in histories.chosen(30):
            stores[seed % 2].run(seed)
        assert sum(each.found for each in stores) > 0


@pytest.mark.parametrize("seq", [-2, -1, 0, 1])
def test_message_that_another_program_replaces_is_leased_once(tmp_path: Path, seq: int) -> None:
    path = tmp_path / "transport.sqlite"
    with TransportRepository.open(path, event_type=str) as transport:
        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            for group in ("old", "new"):
                other.execute("INSERT INTO groups (group_id) VALUES (?)", (group,))
                other.execute("REPLACE INTO messages (seq, group_id, event) VALUES (?, ?, '\"e\"')", (seq, group))
        assert [(lease.seq, lease.group_id) for lease in transport.claim_many("w", 3)] == [(seq, "new")]


@pytest.mark.parametrize(
    ("store", "name", "right", "wrong"),
    [
        ("transport", "NEXT", ":min_priority <= 2", ":min_priority < 2"),
        ("transport", "NEXT", "ORDER BY last_claimed_at, head_seq", "ORDER BY head_seq, last_claimed_at"),
        ("transport", "NEXT", "last_claimed_at <= :now", "last_claimed_at <= :now + 1000"),
        ("transport", "NEXT", "locked_until < :now", "locked_until < :now - 1"),
        ("localqueue", "DUE", "enqueued_at <= :now", "enqueued_at < :now"),
        ("localqueue", "DUE", "ORDER BY enqueued_at, id", "ORDER BY id"),
        ("localqueue", "DUE", "WHERE visible_at <= :now AND", "WHERE visible_at <= :now + 5 AND"),
        ("localqueue", "DUE", "AND visible_at <= :now)", "AND visible_at <= :now - 5)"),
    ],
)
def test_histories_detect_a_wrong_statement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: str, name: str, right: str, wrong: str
) -> None:
    text = getattr(MODULES[store], name).text
    assert right in text
    monkeypatch.setattr(MODULES[store], name, Statement(text.replace(right, wrong)))
    with pair(KINDS[store], tmp_path) as stores:
        assert histories.first_failure(stores[0].run, within=60) is not None


def triggers() -> list[tuple[str, str]]:
    statements = [(store, each) for store in KINDS for each in FORMATS[store].schemas["sqlite"].extras]
    return [
        (store, match[1]) for store, each in statements if (match := re.match(r"CREATE TRIGGER.* \{(\w+)\} ", each))
    ]


@pytest.mark.exhaustive_if(trigger="schedule_message_renumber")
@pytest.mark.parametrize(("store", "trigger"), triggers())
def test_histories_detect_a_missing_trigger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: str, trigger: str
) -> None:
    monkeypatch.setattr(Transaction, "require_schema", lambda *_: None)  # otherwise a claim raises FormatError
    hostile = KINDS[store](tmp_path / "store.sqlite", NATIVE)
    hostile.ours.execute(f"DROP TRIGGER {trigger}")
    try:
        assert histories.first_failure(hostile.run, within=300) is not None
    finally:
        hostile.close()
