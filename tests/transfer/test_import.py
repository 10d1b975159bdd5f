"""`import_` creates the stores of a complete export, or no row at all."""

import json
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine, event, make_url
from sqlalchemy.orm import Session

from qstore import Event, InvalidInput, LocalKvRepository, LocalQueueRepository, StoreFull, TransportRepository
from qstore.transfer import export, import_
from tests.support import postgres
from tests.support.filled_stores import new_server, opened, rows, run_on_file
from tests.support.marks import on_postgresql
from tests.support.situations import mounted_disk

pytestmark = pytest.mark.slow


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """An export of a queue with two messages and of a transport with one. Later messages were deleted."""
    with LocalQueueRepository.open(tmp_path / "data") as queue:
        queue.send_many(["a", "b", "deleted"])
        queue.ack(queue.receive(3)[2].receipt_handle)
    with TransportRepository.open(tmp_path / "data") as transport:
        transport.publish_many([("g", Event(id="e", kind="k")), ("deleted", Event(kind="k"))])
        transport.claim("w", 60)
        lease = transport.claim("w", 60)
        assert lease
        transport.ack(lease)
    export(tmp_path / "data", tmp_path / "file")
    return tmp_path / "file"


@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_import_never_reuses_ids_of_messages_that_were_deleted_before_the_export(
    target: str, file: Path, tmp_path: Path
) -> None:
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    assert import_(file, there) == {"transport": 2, "localqueue": 2}
    with opened(there) as stores:
        assert stores.localqueue.send("c") == 4
        assert stores.transport.publish("g", Event(kind="k")) > 2


def test_file_that_was_cut_anywhere_is_refused_and_no_row_is_imported(file: Path, tmp_path: Path) -> None:
    content = file.read_bytes()
    ends = [number for number, byte in enumerate(content) if byte == ord("\n")]
    assert len(ends) == 5
    for size in sorted({0, 1, *ends[:-1], *(end + 1 for end in ends[:-1]), *(end + 30 for end in ends[:-1])}):
        file.write_bytes(content[:size])
        with pytest.raises(InvalidInput) as caught:
            import_(file, tmp_path / "target")
        assert caught.value.field == "file"
        assert not any(rows(str(tmp_path / "target")).values())
    file.write_bytes(content)
    import_(file, tmp_path / "target")
    assert rows(str(tmp_path / "target")) == rows(str(tmp_path / "data"))


@pytest.mark.parametrize(
    "first",
    [
        "",
        "{}",
        "not JSON",
        '{"qstore_export": 1, "stores": {}}',
        '{"qstore_export": 0, "stores": {"localkv": {"rows": 0, "last_id": 0}}}',
        '{"qstore_export": 1, "stores": {"kafka": {"rows": 0, "last_id": 0}}}',
        '{"qstore_export": 1, "stores": {"localkv": {"rows": -1, "last_id": 0}}}',
    ],
)
def test_file_that_is_not_an_export_is_refused_and_nothing_is_created(first: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(f"{first}\n")
    with pytest.raises(InvalidInput, match="expected a file that export has written"):
        import_(tmp_path / "file", tmp_path / "new")
    assert [each.name for each in tmp_path.iterdir()] == ["file"]


WRONG = {
    "a list": b"[]",
    "deeply nested": b"[" * 100_000,
    "an unknown table": b'{"store": "localqueue", "table": "meta", "row": {}}',
    "a store that is a list": b'{"store": ["localqueue"], "table": "messages", "row": {}}',
    "another column": b'{"store": "localqueue", "table": "messages", "row": {"id": 1, "color": "red"}}',
    "SQL in a column": b'{"store": "localqueue", "table": "messages", "row": {"id) SELECT 1; --": 1}}',
    "no row": b'{"store": "localqueue", "table": "messages", "row": null}',
    "another field": b'{"store": "localqueue", "table": "messages", "row": {}, "more": 1}',
}


@pytest.mark.parametrize("wrong", WRONG)
def test_line_that_is_not_a_row_is_refused_by_its_number(wrong: str, file: Path, tmp_path: Path) -> None:
    lines = file.read_bytes().splitlines()
    file.write_bytes(b"\n".join([*lines[:-1], WRONG[wrong], b""]))
    with pytest.raises(InvalidInput, match=r"line 5 of .* is incomplete or damaged"):
        import_(file, tmp_path / "target")
    assert not any(rows(str(tmp_path / "target")).values())


@pytest.mark.exhaustive_if(target="directory")
@pytest.mark.parametrize(
    "value", ['{"base64": "é"}', '{"base64": 1}', "{}", "[1]", str(2**70), "5", "null", '"\\ud800"']
)
@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_value_that_a_column_cannot_hold_is_refused(value: str, target: str, file: Path, tmp_path: Path) -> None:
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    before, after = file.read_text().split('"b"')
    file.write_text(f"{before}{value}{after}")
    with pytest.raises(InvalidInput):
        import_(file, there)
    assert not any(rows(there).values())


def test_row_that_occurs_twice_is_refused(file: Path, tmp_path: Path) -> None:
    header, *lines = file.read_text().splitlines()
    stores = json.loads(header)
    stores["stores"]["localqueue"]["rows"] += 1
    file.write_text("\n".join([json.dumps(stores), *lines, lines[-1], ""]))
    with pytest.raises(InvalidInput, match="localqueue messages 2"):
        import_(file, tmp_path / "target")


def test_target_with_rows_is_refused_and_not_changed(file: Path, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path / "target") as queue:
        queue.send("theirs")
    before = rows(str(tmp_path / "target"))
    with pytest.raises(InvalidInput, match="empty") as caught:
        import_(file, tmp_path / "target")
    assert caught.value.field == "target"
    assert rows(str(tmp_path / "target"))["localqueue", "messages"] == before["localqueue", "messages"]


def test_rows_that_another_program_has_written_are_restored_exactly(tmp_path: Path) -> None:
    """SQLite can hold values of any type in any column."""
    with opened(str(tmp_path / "data")):
        pass
    odd = "(7, x'00ff', 'a' || char(0), -1, 9223372036854775807, 'many', x'')"
    run_on_file(tmp_path / "data" / "localqueue.sqlite", f"INSERT INTO messages VALUES {odd}")
    run_on_file(tmp_path / "data" / "localkv.sqlite", "INSERT INTO kv VALUES (x'01', 'text', 1.5), (NULL, x'', 9e999)")
    export(tmp_path / "data", tmp_path / "file")
    import_(tmp_path / "file", tmp_path / "back")
    assert rows(str(tmp_path / "back")) == rows(str(tmp_path / "data"))


def test_full_disk_leaves_no_row_and_the_import_succeeds_when_there_is_room(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "data") as kv:
        kv.put_many({f"k{number}": bytes(10_000) for number in range(100)})
    export(tmp_path / "data", tmp_path / "file")
    with mounted_disk(tmp_path / "disk", "3m") as disk:
        (disk / "other").write_bytes(bytes(2_600_000))
        with pytest.raises(StoreFull):
            import_(tmp_path / "file", disk / "target")
        assert not any(rows(str(disk / "target")).values())
        (disk / "other").unlink()
        import_(tmp_path / "file", disk / "target")
        assert rows(str(disk / "target")) == rows(str(tmp_path / "data"))


@pytest.mark.postgresql
def test_import_is_refused_if_a_message_is_committed_while_it_waits_for_the_tables(file: Path) -> None:
    """With REPEATABLE READ, the import would not see the message, and would delete the row of its group."""
    there = new_server()
    with TransportRepository.open(there, event_type=str) as transport:
        transport.publish_many([("theirs", "old")] * 9)
        while lease := transport.claim("w"):
            transport.ack(lease)
    url = make_url(there)
    with postgres.connect(url) as connection:
        level = f"ALTER DATABASE {url.database} SET default_transaction_isolation = 'repeatable read'"
        connection.execute(level.encode())
    engine = create_engine(url)
    with Session(engine) as session:
        TransportRepository(session, event_type=str).publish_many([("theirs", "new"), ("theirs", "newer")])

        def commit(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            if statement.startswith("LOCK TABLE"):
                session.commit()

        event.listen(Engine, "before_cursor_execute", commit)
        try:
            with pytest.raises(InvalidInput, match="to be empty"):
                import_(file, there)
        finally:
            event.remove(Engine, "before_cursor_execute", commit)
    lease = TransportRepository(engine, event_type=str).claim("w")
    assert lease is not None
    assert lease.event == "new"
    engine.dispose()


@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_import_never_reuses_ids_if_a_migration_has_rebuilt_the_source(target: str, tmp_path: Path) -> None:
    """Then SQLite may not know the highest id any more."""
    with TransportRepository.open(tmp_path / "data") as transport:
        transport.publish_many([("a", Event(kind="k")), ("b", Event(kind="k"))])
        transport.dead_letter(transport.claim_many("w", 2)[1])
    run_on_file(tmp_path / "data" / "transport.sqlite", "DELETE FROM sqlite_sequence")
    export(tmp_path / "data", tmp_path / "file")
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    import_(tmp_path / "file", there)
    with opened(there) as stores:
        assert stores.transport.publish("c", Event(kind="k")) == 3


@pytest.mark.parametrize("name", ["localqueue.sqlite", "link"])
def test_database_in_use_is_refused_without_opening_it(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If this process opened and closed it, SQLite's locks on it would be lost."""
    (tmp_path / "link").symlink_to("localqueue.sqlite")
    with LocalQueueRepository.open(tmp_path) as queue, monkeypatch.context() as patch:
        queue.send("m")
        patch.setattr("qstore.transfer.files.open", lambda *_: pytest.fail("the file was opened"), raising=False)
        with pytest.raises(InvalidInput, match="found a SQLite database"):
            import_(tmp_path / name, f"{tmp_path / 'target'}/")


def test_reordered_lines_are_refused_without_blaming_a_writer(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "source") as kv:
        kv.put_many({"a": b"1", "b": b"2"})
    file = tmp_path / "reordered.jsonl"
    export(tmp_path / "source", file)
    header, first, second, *rest = file.read_text().splitlines(keepends=True)
    file.write_text("".join([header, second, first, *rest]))
    with pytest.raises(InvalidInput, match="not in the order in which export has written them"):
        import_(file, f"{tmp_path / 'target'}/")
