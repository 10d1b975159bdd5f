"""Rows that only other programs can write: with other types, invalid UTF-8 or invalid JSON.

They must not block valid rows.
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from qstore import LocalQueueRepository, StaleLease, UndecodablePayload
from qstore.localqueue.sqlite.operations import count_available
from tests.contract.formats import each_format
from tests.support.backends import Backend
from tests.support.events import event

VALUES = (
    *("'text'", "''", "x'00ff'", "CAST(x'61FF' AS TEXT)", "NULL", "1.5", "-5", "0", "1e300", "9e999", "-9e999"),
    *("9223372036854775807", "-9223372036854775808", "'1e3'", "char(123)", "'é'", "char(0)", "zeroblob(100000)"),
)
"""SQL expressions for values of any type. SQLite stores them in columns of every declared type."""


def _change_first_row(backend: Backend, store: str, column: str, value: str) -> bool:
    """Change a column of the first row with SQL. Returns False if a constraint of the table refuses the value."""
    table, name = column.split(".")
    sql = f"UPDATE {{{table}}} SET {name} = {value} WHERE rowid = (SELECT min(rowid) FROM {{{table}}})"
    try:
        backend.sql(store, sql)
    except sqlite3.IntegrityError:
        return False
    return True


def _delete_rows(backend: Backend, store: str, *tables: str) -> None:
    for table in tables:
        backend.sql(store, f"DELETE FROM {{{table}}}")


@pytest.mark.exhaustive_if(file_backend="async session")
@pytest.mark.parametrize(
    "column",
    [
        *("messages.group_id", "messages.event", "messages.locked_by", "messages.lock_expiry"),
        *("groups.group_id", "groups.last_claimed_at", "groups.priority"),
    ],
)
def test_an_invalid_message_does_not_block_other_groups(file_backend: Backend, column: str) -> None:
    transport: Any = file_backend.transport()
    for value in VALUES:
        _delete_rows(file_backend, "transport", "messages", "groups")
        transport.publish_many([(group, event(group)) for group in "abc"])
        if not _change_first_row(file_backend, "transport", column, value):
            continue
        kinds = []
        while (lease := transport.claim("w", 30)) is not None:
            with suppress(UndecodablePayload):
                kinds.append(lease.event.kind)
            transport.ack(lease)
            assert len(kinds) < 4, value
        assert {"b", "c"} <= set(kinds), value


def test_a_message_whose_group_is_not_utf8_is_claimed_and_settled(any_bytes_backend: Backend) -> None:
    transport: Any = any_bytes_backend.transport()
    transport.publish_many([("a", event("first")), ("a", event("second")), ("b", event("other"))])
    for table in ("groups", "messages"):
        any_bytes_backend.sql(
            "transport", f"UPDATE {{{table}}} SET group_id = CAST(x'61ff' AS TEXT) WHERE group_id = 'a'"
        )
    lease = transport.extend(transport.claim("w", 30), 60)
    assert (lease.event.kind, lease.group_id.encode(errors="surrogateescape")) == ("first", b"a\xff")
    transport.nack(lease)
    with pytest.raises(StaleLease):
        transport.ack(lease)
    other = transport.claim("w", 30)
    again = transport.claim("w", 30)
    assert (other.event.kind, again.event.kind) == ("other", "first")
    transport.ack(again)
    transport.ack_many([other, transport.claim("w", 30)])
    for table in ("groups", "messages"):
        assert any_bytes_backend.sql("transport", f"SELECT count(*) FROM {{{table}}}") == [(0,)]


def test_a_message_whose_group_is_not_utf8_becomes_a_dead_letter(any_bytes_backend: Backend) -> None:
    transport: Any = any_bytes_backend.transport()
    transport.publish_many([("a", event("first")), ("a", event("second"))])
    for table in ("groups", "messages"):
        any_bytes_backend.sql("transport", f"UPDATE {{{table}}} SET group_id = CAST(x'61ff' AS TEXT)")
    transport.dead_letter(transport.claim("w", 30), "unknown group")
    assert any_bytes_backend.sql("transport", "SELECT reason FROM {dead_letters}") == [("unknown group",)]
    assert transport.claim("w", 30).event.kind == "second"


def test_the_error_of_a_stale_lease_names_a_worker_that_is_not_utf8(any_bytes_backend: Backend) -> None:
    transport: Any = any_bytes_backend.transport()
    transport.publish("a", event("first"))
    lease = transport.claim("w", 30)
    any_bytes_backend.sql("transport", "UPDATE {messages} SET locked_by = CAST(x'61ff' AS TEXT)")
    with pytest.raises(StaleLease, match="it is leased to 'a\N{REPLACEMENT CHARACTER}' until"):
        transport.ack(lease)


@pytest.mark.exhaustive_if(file_backend="async session")
@pytest.mark.parametrize("column", ["payload_type", "payload_data", "enqueued_at", "visible_at", "receipt_handle"])
def test_an_invalid_message_does_not_block_the_queue(file_backend: Backend, column: str) -> None:
    queue: Any = file_backend.localqueue()
    for value in VALUES:
        _delete_rows(file_backend, "localqueue", "messages")
        queue.send_many(["a", "b", "c"])
        if not _change_first_row(file_backend, "localqueue", f"messages.{column}", value):
            continue
        payloads = []
        for message in queue.receive(10):
            with suppress(UndecodablePayload):
                payloads.append(message.payload)
            queue.ack(message.receipt_handle)
        assert payloads[-2:] == ["b", "c"] or payloads[:2] == ["b", "c"], value
        queue.purge()


@each_format
def test_an_invalid_expiry_does_not_block_other_keys(file_backend: Backend) -> None:
    """SQLite sorts values that are not numbers after all numbers, so such a key never expires."""
    kv: Any = file_backend.localkv()
    for value in VALUES:
        _delete_rows(file_backend, "localkv", "kv")
        kv.put_many({"ab": b"1", "a": b"2", "b": b"3"})
        assert _change_first_row(file_backend, "localkv", "kv.expires_at", value)
        live = [("a", b"2"), ("ab", b"1"), ("b", b"3")]
        if value in ("1.5", "-5", "0", "-9e999", "-9223372036854775808", "'1e3'"):
            live.remove(("ab", b"1"))
        assert kv.scan_prefix("").items == list(kv.iter_prefix("")) == live, value
        paged = [kv.scan_prefix("", limit=1)]
        while paged[-1].next_cursor is not None:
            paged.append(kv.scan_prefix("", limit=1, cursor=paged[-1].next_cursor))
        assert [item for page in paged for item in page.items] == live, value
        assert kv.put("ab", b"4", if_not_exists=True) is (len(live) == 2), value
        assert [kv.get(key) for key in ("a", "b")] == [b"2", b"3"]
        _change_first_row(file_backend, "localkv", "kv.expires_at", value)
        assert (kv.get("ab") is not None) is kv.exists("ab") is (len(live) == 3), value
        assert (kv.get_entry("ab") is not None) is (len(live) == 3), value


@each_format
def test_an_invalid_key_does_not_block_other_keys(file_backend: Backend) -> None:
    """No call can name a key that is not text or not valid UTF-8, so scans skip it."""
    kv: Any = file_backend.localkv()
    for value in VALUES:
        _delete_rows(file_backend, "localkv", "kv")
        kv.put_many({"changed": b"1", "k": b"2", "ö": b"3"})
        sql = f"UPDATE {{kv}} SET key = {value} WHERE key = 'changed'"
        file_backend.sql("localkv", sql)
        items = kv.scan_prefix("").items
        assert [item for item in items if item[1] != b"1"] == [("k", b"2"), ("ö", b"3")], value
        assert list(kv.iter_prefix("")) == items, value
        pages: list[Any] = []
        cursor = None
        while pages == [] or cursor is not None:
            page = kv.scan_prefix("", limit=1, cursor=cursor)
            pages += page.items
            cursor = page.next_cursor
        assert pages == items, value
        assert kv.scan_prefix("k").items == [("k", b"2")]
        assert kv.get("k") == b"2"


@each_format
def test_many_keys_that_are_not_utf8_do_not_block_other_keys(any_bytes_backend: Backend) -> None:
    """There are more invalid keys in a row than an iteration reads at once."""
    kv: Any = any_bytes_backend.localkv()
    good = {f"k{number:02}": b"good" for number in range(0, 100, 25)}
    kv.put_many(good | {f"bad {number}": b"bad" for number in range(100)})
    for number in range(100):
        bad = f"CAST(CAST('k{number:02}' AS BLOB) || x'FF' AS TEXT)"
        any_bytes_backend.sql("localkv", f"UPDATE {{kv}} SET key = {bad} WHERE key = 'bad {number}'")
    assert dict(kv.iter_prefix("k")) == dict(kv.scan_prefix("k").items) == good


@each_format
def test_a_value_of_any_type_is_returned_as_bytes(file_backend: Backend) -> None:
    kv: Any = file_backend.localkv()
    for value in VALUES:
        kv.put("a", b"")
        kv.put("b", b"3")
        if _change_first_row(file_backend, "localkv", "kv.value", value):
            assert isinstance(kv.get("a"), bytes), value
            assert [key for key, _ in kv.scan_prefix("").items] == ["a", "b"]


def test_a_time_that_is_text_does_not_fail_the_search_for_the_next_message(tmp_path: Path) -> None:
    """Calls that wait for messages use this search."""
    with LocalQueueRepository.open(tmp_path) as queue, closing(sqlite3.connect(tmp_path / "localqueue.sqlite")) as file:
        queue.send("a")
        queue.receive()
        file.execute("UPDATE messages SET visible_at = 'text'")
        file.commit()
        assert queue._database.read(count_available, 1) == (0, None)
        queue.send("b")
        queue.receive()
        [count, next_in] = queue._database.read(count_available, 1)
        assert count == 0
        assert next_in is not None
