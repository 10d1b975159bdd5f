"""Ended calls, and the arguments in attempts, move with their queues."""

import json
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from qstore import InvalidInput, LocalQueueRepository, migrate
from qstore.activity import Attempt, EndedCall
from qstore.backends.urls import of_store
from qstore.discovery.search import open_stores
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import new_server
from tests.support.marks import on_postgresql
from tests.transfer.activity_rows import read

pytestmark = pytest.mark.slow


ATTEMPT = Attempt("mails", 1, None, "send", 1, "succeeded", "w", 0.5, data='{"to": "é"}', sent_at=1_700_000_000.25)
PLAIN = replace(ATTEMPT, message_id=2, data=None, sent_at=None)
CALL = EndedCall("mails", 3, "send", "g", "cancelled", "{}", 2, 1_700_000_001.5, keep=60, was_running=True)

each_database = pytest.mark.parametrize("database", ["directory", on_postgresql("server")])


def create(place: Any, *records: Any, used_ids: int = 0, has_revision: bool = True) -> Any:
    with LocalQueueRepository.open(of_store(place, "localqueue", name="mails"), name="mails") as queue:
        with ExitStack() as closing:
            [found] = open_stores(place, closing, read_only=False)
            migrate.upgrade(found.engine, naming=found.mount, stores=["activity"])
            if not has_revision:
                migrate.downgrade(found.engine, naming=found.mount, to="activity.v1")
        queue.send_many(["text"] * used_ids)
        queue.purge()
        queue.activity.record_many(each for each in records if isinstance(each, Attempt))
        if calls := [each for each in records if isinstance(each, EndedCall)]:
            queue.activity.note_ended(calls)
    return place


def rows(place: Any) -> list[Any]:
    columns = "queue message_id kind group_id state data attempts sent_at finished_at kept_until was_running"
    return read(place, "mails", "attempts", "message_id", "data", "sent_at") + read(
        place, "mails", "calls", *columns.split()
    )


def lines(file: Path) -> list[Any]:
    return [json.loads(line) for line in file.read_text().splitlines()]


@each_database
def test_they_arrive_also_in_a_target_that_lacks_the_revision(database: str, tmp_path: Path) -> None:
    expired = replace(CALL, message_id=4, state="expired", data=None, sent_at=None, was_running=False)
    source = create(tmp_path / "source", ATTEMPT, PLAIN, CALL, expired, used_ids=4)
    older = create(new_server() if database == "server" else tmp_path / "older", has_revision=False)
    copy(source, older)
    export(older, tmp_path / "all")
    import_(tmp_path / "all", tmp_path / "back")
    assert len(rows(source)) == 4
    assert rows(source) == rows(older) == rows(tmp_path / "back")
    assert lines(tmp_path / "all")[0]["qstore_export"] == 4


@each_database
def test_without_them_an_export_keeps_its_layout_and_a_target_its_revision(database: str, tmp_path: Path) -> None:
    older = create(new_server() if database == "server" else tmp_path / "older", has_revision=False)
    export(create(tmp_path / "source", PLAIN), tmp_path / "new")
    import_(tmp_path / "new", older)
    export(older, tmp_path / "old")
    [new_header, new], [old_header, old] = lines(tmp_path / "new"), lines(tmp_path / "old")
    assert (new_header["qstore_export"], old_header["qstore_export"], new) == (2, 2, old)
    assert "calls" not in new_header["stores"][0]
    with ExitStack() as closing:
        store = open_stores(older, closing)[0].activity()
        assert store
        assert store.state().revision == "activity.v1"


@each_database
def test_ended_calls_of_the_target_do_not_apply_to_imported_messages(database: str, tmp_path: Path) -> None:
    place = new_server() if database == "server" else tmp_path / "target"
    target = create(place, CALL, replace(CALL, message_id=4), used_ids=4)
    with LocalQueueRepository.open(tmp_path / "source", name="mails") as queue:
        queue.send_many(["one", "two", "three"])
    copy(tmp_path / "source", target)
    assert read(target, "mails", "calls", "message_id") == [(4,)]


@pytest.mark.parametrize("damage", [{"kept_until": None}, {"was_running": "yes"}, {"sent_at": "noon"}])
def test_a_damaged_call_is_refused(damage: dict[str, Any], tmp_path: Path) -> None:
    export(create(tmp_path / "source", CALL), file := tmp_path / "all")
    header, line = lines(file)
    line["row"].update(damage)
    file.write_text(f"{json.dumps(header)}\n{json.dumps(line)}")
    with pytest.raises(InvalidInput, match=r"cannot store .* mails activity_calls"):
        import_(file, tmp_path / "target")
