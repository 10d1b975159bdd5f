"""`import_` reads the files of earlier versions, and refuses those of later ones."""

import json
from pathlib import Path
from typing import Any

import pytest

from qstore import Event, InvalidInput
from qstore.transfer import import_
from tests.support.filled_stores import new_server, opened, rows
from tests.support.marks import on_postgresql

FIRST_LAYOUT = r"""
{"qstore_export": 1, "stores": ["transport", "localkv", "localqueue"]}
{"store": "transport", "table": "groups", "row": {"group_id": "drained", "last_claimed_at": 0.0, "priority": 0}}
{"store": "transport", "table": "groups", "row": {"group_id": "g", "last_claimed_at": 0.0, "priority": 2}}
{"store": "transport", "table": "messages", "highest": 7}
{"store": "transport", "table": "messages", "row": {"seq": 5, "group_id": "g", "event": "{\"kind\":\"k\"}", \
"locked_by": null, "lock_expiry": null}}
{"store": "localkv", "table": "kv", "row": {"key": "a", "value": {"base64": "/w=="}, "expires_at": null}}
{"store": "localqueue", "table": "messages", "highest": 9}
{"store": "localqueue", "table": "messages", "row": {"id": 3, "payload_type": "text", "payload_data": "hi", \
"enqueued_at": 1, "visible_at": 1, "attempt": 1, "receipt_handle": null}}
""".replace("\\\n", "").splitlines()[1:]


def written(directory: Path, lines: list[str]) -> Path:
    (directory / "file").write_text("".join(f"{line}\n" for line in lines))
    return directory / "file"


@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_first_layout_is_imported_and_its_ids_are_not_reused(target: str, tmp_path: Path) -> None:
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    assert import_(written(tmp_path, FIRST_LAYOUT), there) == {"transport": 2, "localkv": 1, "localqueue": 1}
    with opened(there) as stores:
        lease = stores.transport.claim("w", min_priority=2)
        assert lease
        assert (lease.seq, lease.attempt, lease.event.kind) == (5, 1, "k")
        assert stores.transport.publish("g", Event(kind="k")) > 7
        assert stores.localkv.get("a") == b"\xff"
        assert [(each.id, each.payload, each.attempt) for each in stores.localqueue.receive()] == [(3, "hi", 2)]
        assert stores.localqueue.send("new") == 10


@pytest.mark.slow
@pytest.mark.parametrize("length", range(1, 7))
def test_first_layout_is_refused_if_it_ends_before_the_messages_of_a_store(length: int, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="found its end: export the stores again"):
        import_(written(tmp_path, FIRST_LAYOUT[:length]), tmp_path / "target")
    assert not any(rows(str(tmp_path / "target")).values())


@pytest.mark.parametrize(
    "line",
    [
        None,
        "highest",
        {"store": "transport", "table": "messages", "highest": "7"},
        {"store": "transport", "table": "messages", "highest": -1},
        {"store": "transport", "table": "messages", "highest": 2**63},
        {"store": "other", "table": "messages", "highest": 1},
        {"store": "transport", "table": "messages", "row": [1]},
        {"store": "transport", "table": "groups", "row": ["group_id", "last_claimed_at", "priority"]},
        {"store": "localkv", "table": "kv", "row": {"key": "b"}},
    ],
)
def test_damaged_line_of_the_first_layout_is_named(line: Any, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match=r"line 9 of .* is incomplete or damaged"):
        import_(written(tmp_path, [*FIRST_LAYOUT, json.dumps(line)]), tmp_path / "target")
    assert not any(rows(str(tmp_path / "target")).values())


def test_later_layout_is_refused_with_the_advice_to_upgrade(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match=r"layout 4, found the layout 5 .* upgrade qstore"):
        import_(written(tmp_path, ['{"qstore_export": 5, "contents": "unknown"}']), tmp_path / "target")
    assert not (tmp_path / "target").exists()


@pytest.mark.parametrize("store", ["transport", "localkv", "localqueue"])
def test_empty_name_of_a_store_is_refused(store: str, tmp_path: Path) -> None:
    header = {"qstore_export": 2, "stores": [{"name": "", "store": store, "rows": 0, "last_id": 0}]}
    with pytest.raises(InvalidInput, match=f"line 1 of .* found a {store} with an empty name"):
        import_(written(tmp_path, [json.dumps(header)]), tmp_path / "target")
    assert not (tmp_path / "target").exists()
