"""DataFrames of pandas and polars have the same columns for every kind of target."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("polars", reason="the extra test-all contains it")

import pandas as pd
import polars as pl
from sqlalchemy import select

from qstore import (
    BackendUnsupported,
    Event,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
    View,
    open_view,
)
from qstore.explore.frames import Library
from tests.support.looking import NOW
from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow


LIBRARIES: tuple[Library, ...] = ("pandas", "polars")


def records(frame: Any) -> list[dict[str, Any]]:
    """Return the rows of a DataFrame. Replaces the missing values of each library by None."""
    if isinstance(frame, pl.DataFrame):
        return frame.to_dicts()
    return [
        {name: None if value is pd.NaT or value is pd.NA else value for name, value in row.items()}
        for row in frame.to_dict("records")
    ]


def at(seconds: float) -> datetime:
    return datetime.fromtimestamp(NOW + seconds, UTC)


@pytest.mark.parametrize("library", LIBRARIES)
def test_messages_have_a_state_and_the_remaining_time_of_their_lease(view: View, library: Any) -> None:
    rows = records(view.messages(library=library, payload=None))
    first = {row["group_id"]: row["seq"] for row in reversed(rows)}
    found = {
        (row["group_id"], int(row["seq"] == first[row["group_id"]])): (
            *(row["state"], row["locked_by"], row["lock_expiry"], row["lease_left"]),
        )
        for row in rows
    }
    assert found == {
        ("held", 1): ("in flight", "worker-1", at(60), timedelta(seconds=50)),
        ("delayed", 1): ("delayed", "__parked__", at(600), None),
        ("expired", 1): ("ready", "worker-3", at(1), timedelta(seconds=-9)),
        ("ready", 1): ("ready", None, None, None),
        **{(group, 0): ("waiting", None, None, None) for group in ("held", "delayed", "expired", "ready")},
    }
    assert [row["seq"] for row in rows] == sorted(row["seq"] for row in rows)


@pytest.mark.parametrize("library", LIBRARIES)
def test_groups_have_their_first_message_and_their_worker(view: View, library: Any) -> None:
    rows = {row["group_id"]: row for row in records(view.groups(library=library))}
    assert {group: (row["state"], row["messages"], row["priority"]) for group, row in rows.items()} == {
        "held": ("in flight", 2, 0),
        "delayed": ("delayed", 2, 0),
        "expired": ("ready", 2, 0),
        "ready": ("ready", 2, 3),
    }
    assert rows["held"]["locked_by"] == "worker-1"
    assert rows["held"]["lease_left"] == timedelta(seconds=50)
    assert rows["held"]["age"] == timedelta(seconds=10)
    assert (rows["ready"]["last_claimed_at"], rows["ready"]["age"]) == (None, None)
    assert rows["held"]["head"] < rows["delayed"]["head"] < rows["expired"]["head"] < rows["ready"]["head"]


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_queue_has_attempts_ages_and_states(view: View, library: Any) -> None:
    rows = records(view.queue(library=library))
    assert [row["state"] for row in rows] == ["in flight", "ready", "ready", "ready"]
    assert [row["attempt"] for row in rows] == [1, 1, 0, 0]
    assert {row["age"] for row in rows} == {timedelta(seconds=10)}
    assert [row["lease_left"] for row in rows] == [timedelta(seconds=50), None, None, None]
    assert rows[2]["payload"] == "a text"
    assert rows[0]["enqueued_at"] == at(0)


@pytest.mark.parametrize("library", LIBRARIES)
def test_keys_are_selected_by_prefix_and_values_are_optional(view: View, library: Any) -> None:
    rows = records(view.keys(library=library))
    assert [(row["key"], row["state"], row["size"]) for row in rows] == [
        ("user:1", "live", 15),
        ("user:2", "live", 1),
        ("zone", "expired", 1),
    ]
    assert "value" not in rows[0]
    assert [row["ttl_left"] for row in rows] == [None, timedelta(seconds=90), timedelta(seconds=-9)]
    users = records(view.keys("user:", library=library, payload="bytes"))
    assert [row["value"] for row in users] == [b'{"name": "Ada"}', b"\xff"]
    named = records(view.keys("user:", library=library, payload="json"))
    assert [row["value.name"] for row in named] == ["Ada", None]
    assert [row["value"] for row in named] == ['{"name": "Ada"}', "\N{REPLACEMENT CHARACTER}"]
    assert len(view.keys("zone:", library=library)) == 0


@pytest.mark.parametrize("library", LIBRARIES)
def test_json_objects_become_columns_and_other_payloads_stay_text(view: View, library: Any) -> None:
    rows = records(view.messages(library=library, payload="json"))
    assert [row["event.kind"] for row in rows] == ["first", "second"] * 4
    assert [row["event.data.total"] for row in rows] == [40, None] * 4
    assert [row["event.data.to.city"] for row in rows] == [None, "Ulm"] * 4
    queue = records(view.queue(library=library, payload="json"))
    assert [row["payload.n"] for row in queue] == [1, 2, None, 4]
    assert [row["payload.deep.yes"] for row in queue] == [None, None, None, True]
    assert queue[2]["payload"] == "a text"


@pytest.mark.parametrize("library", LIBRARIES)
def test_payloads_that_are_all_numbers_become_numbers(library: Any, tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv, open_view(tmp_path) as view:
        kv.put_many({"price/a": b"9", "price/b": b"10.5", "count/a": b"9", "count/b": b"10", "mixed/a": b"9"})
        kv.put("mixed/b", b"ten")
        assert list(view.keys("price/", payload="json", library=library)["value"]) == [9.0, 10.5]
        assert list(view.keys("count/", payload="json", library=library)["value"]) == [9, 10]
        assert list(view.keys("mixed/", payload="json", library=library)["value"]) == ["9", "ten"]


@pytest.mark.parametrize("library", LIBRARIES)
def test_half_of_a_surrogate_pair_in_json_becomes_a_replacement_character(library: Any, tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv, open_view(tmp_path) as view:
        kv.put("user:1", rb'{"name": "Ada \uD83D", "mood": "\ud83d\ude00", "\udc00": [1, "\udc00"]}')
        [row] = records(view.keys(payload="json", library=library))
    assert (row["value.name"], row["value.mood"]) == ("Ada \N{REPLACEMENT CHARACTER}", "\N{GRINNING FACE}")
    assert "value.\N{REPLACEMENT CHARACTER}" in row


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_chunks_have_the_same_rows_and_columns_as_the_whole_frame(view: View, library: Any) -> None:
    for method in (view.messages, view.groups, view.queue, view.keys):
        whole: Any = method(library=library)
        chunks: list[Any] = list(method(library=library, chunk=3))
        assert [len(each) for each in chunks] == [3] * (len(whole) // 3) + [len(whole) % 3] * (len(whole) % 3 > 0)
        assert [row for each in chunks for row in records(each)] == records(whole)
        assert all(list(each.columns) == list(whole.columns) for each in chunks)


def test_the_column_types_do_not_depend_on_the_rows(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path / "transport.sqlite") as transport, open_view(tmp_path) as view:
        empty = {library: view.messages(library=library) for library in ("pandas", "polars")}
        transport.publish_many([(f"g{n}", Event(kind="k")) for n in range(200)])
        free = {library: view.messages(library=library) for library in ("pandas", "polars")}
        transport.claim("worker", 60)
        held = {library: view.messages(library=library) for library in ("pandas", "polars")}
    assert dict(empty["pandas"].dtypes) == dict(free["pandas"].dtypes) == dict(held["pandas"].dtypes)
    assert empty["polars"].schema == free["polars"].schema == held["polars"].schema
    assert str(held["pandas"].dtypes["lock_expiry"]) == "datetime64[us, UTC]"
    assert str(held["pandas"].dtypes["seq"]) == "Int64"
    assert held["polars"].schema["lock_expiry"] == pl.Datetime("us", "UTC")


def test_invalid_rows_of_other_programs_are_shown(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path / "transport.sqlite"), LocalKvRepository.open(tmp_path) as kv:
        kv.put("never", b"", ttl=10**12)
    with closing(sqlite3.connect(tmp_path / "transport.sqlite")) as other:
        other.execute("INSERT INTO messages (group_id, event) VALUES ('orphan', CAST(x'ff7b' AS TEXT))")
        other.execute("INSERT INTO messages (group_id, event, locked_by) VALUES ('stuck', '{}', 'gone')")
        other.execute("INSERT INTO messages (group_id, event, locked_by, lock_expiry) VALUES ('far', '[1', 'w', 9e999)")
        other.execute("INSERT INTO groups (group_id) VALUES ('stuck'), ('far'), ('empty')")
        other.commit()
    with open_view(tmp_path) as view:
        assert view.summary()[0].states == {"orphaned": 1, "stuck": 1, "in flight": 1}
        for library in LIBRARIES:
            rows = records(view.messages(library=library, payload="json"))
            assert [row["state"] for row in rows] == ["orphaned", "stuck", "in flight"]
            assert rows[2]["lock_expiry"] == datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
            groups = {row["group_id"]: row["state"] for row in records(view.groups(library=library))}
            assert groups == {"orphan": "orphaned", "stuck": "stuck", "far": "in flight", "empty": "empty"}
            [never] = records(view.keys(library=library))
            assert never["expires_at"] == datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


def test_a_frame_of_several_pages_has_every_row_once(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue, open_view(tmp_path) as view:
        sent = queue.send_many(range(25_000))
        assert view.queue(library="polars")["id"].to_list() == sent
        assert list(view.queue(library="pandas", payload="json")["id"]) == sent


def test_pandas_and_polars_can_read_from_the_engine_of_a_view(tmp_path: Path) -> None:
    """Uses the documented calls: `pandas.read_sql` with a select and with text, and `polars.read_database`."""
    with LocalQueueRepository.open(tmp_path) as queue, open_view(tmp_path / "localqueue.sqlite") as view:
        queue.send_many(range(150))
        [message] = queue.receive(1)
        selected = select(view.models.QueueMessage)
        assert len(pd.read_sql(selected, view.engine)) == 150
        frame = pd.read_sql("SELECT id, enqueued_at FROM messages", view.engine)
        assert pd.to_datetime(frame["enqueued_at"], unit="ms", utc=True).dt.year.min() >= 2024
        assert len(pl.read_database("SELECT id, enqueued_at FROM messages", view.engine)) == 150
        assert view.engine.pool.status() == "NullPool"
        queue.ack(message.receipt_handle)
        assert len(pd.read_sql(selected, view.engine)) == 149


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"library": "dask"}, "library"),
        ({"payload": "xml"}, "payload"),
        ({"payload": "bytes"}, "payload"),
        ({"chunk": 0}, "chunk"),
        ({"chunk": True}, "chunk"),
    ],
)
def test_invalid_arguments_of_a_frame_are_refused(arguments: dict[str, Any], field: str, tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    with open_view(tmp_path) as view, pytest.raises(InvalidInput) as refused:
        view.queue(**arguments)
    assert refused.value.field == field


@pytest.mark.parametrize("prefix", ["\0", b"x", None, 7])
def test_a_prefix_that_is_not_text_is_refused(prefix: Any, tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path).close()
    with open_view(tmp_path) as view, pytest.raises(InvalidInput, match="prefix"):
        view.keys(prefix)


WITHOUT = """
import sys, importlib.util
absent = sys.argv[2].split(",")
real = importlib.util.find_spec
importlib.util.find_spec = lambda name, *rest: None if name in absent else real(name, *rest)
import qstore
with qstore.open_view(sys.argv[1]) as view:
    try:
        print(type(view.queue()).__module__)
    except qstore.BackendUnsupported as error:
        print(error)
"""


@pytest.mark.parametrize(
    ("absent", "said"), [("none", "pandas"), ("pandas", "polars"), ("pandas,polars", "pip install 'qstore[notebook]'")]
)
def test_the_installed_library_is_used(absent: str, said: str, tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", WITHOUT, str(tmp_path), absent],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert said in done.stdout
    assert BackendUnsupported.__name__


MILLION = """
import sys, time
import pandas, qstore
before = time.monotonic()
with qstore.open_view(sys.argv[1]) as view:
    chunk = int(sys.argv[2])
    frames = view.messages(library="pandas", chunk=chunk) if chunk else [view.messages(library="pandas")]
    rows = sum(map(len, frames))
[most] = [line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM")]  # kB
print(rows, int(most) // 1024, round(time.monotonic() - before, 1))
"""


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs /proc/self/status of Linux")
@pytest.mark.parametrize(("chunk", "megabytes"), [(10_000, 150), exhaustive(pytest.param(0, 1500))])
def test_a_million_messages_fit_into_memory_and_chunks_need_little(tmp_path: Path, chunk: int, megabytes: int) -> None:
    path = tmp_path / "transport.sqlite"
    TransportRepository.open(path).close()
    with closing(sqlite3.connect(path)) as writer:
        writer.execute("PRAGMA synchronous = OFF")
        writer.execute("""
            WITH RECURSIVE n(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM n WHERE n < 999999)
            INSERT INTO messages (group_id, event) SELECT 'group-' || n % 1000, printf('{"id":"%032d","kind":"k"}', n)
            FROM n""")
        writer.commit()
    done = subprocess.run(
        [sys.executable, "-c", MILLION, str(path), str(chunk)],
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    rows, used, _seconds = done.stdout.split()
    assert int(rows) == 1_000_000
    assert int(used) < megabytes, done.stdout
