"""What `copy` refuses. Source and target do not change."""

import resource
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import make_url

from qstore import (
    BackendUnsupported,
    Event,
    FormatError,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
)
from qstore.transfer import copy
from tests.support import postgres
from tests.support.filled_stores import fill, new_server, opened, rows, run_on_file
from tests.support.marks import on_postgresql
from tests.support.situations import output_of

pytestmark = pytest.mark.slow


TARGETS = ("directory", on_postgresql("server"))
each_target = pytest.mark.parametrize("target", TARGETS)


def place(kind: str, directory: Path) -> str:
    """Return a target that does not exist yet, or is empty."""
    return f"{directory / 'target'}/" if kind == "directory" else new_server()


def tables_on(server: str) -> set[str]:
    with closing(postgres.connect(make_url(server))) as connection:
        return {name for (name,) in connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")}


@each_target
@pytest.mark.parametrize("store", ["transport", "localkv", "localqueue"])
def test_target_with_rows_in_any_store_is_refused_and_not_changed(target: str, store: str, tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    there = place(target, tmp_path)
    with opened(there) as stores:
        if store == "transport":
            stores.transport.publish("theirs", Event(kind="k"))
        elif store == "localkv":
            stores.localkv.put("theirs", b"v")
        else:
            stores.localqueue.send("theirs")
    before = rows(there)
    with pytest.raises(InvalidInput, match="empty") as caught:
        copy(tmp_path / "source", there)
    assert caught.value.field == "target"
    assert rows(there) == before


@each_target
def test_target_with_as_many_other_rows_as_the_source_is_refused_and_not_changed(
    target: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It looks like the remains of a copy that was killed between two commits."""
    there = place(target, tmp_path)
    for where, key in ((f"{tmp_path / 'source'}", "ours"), (there, "theirs")):
        with opened(where) as stores:
            stores.localkv.put_many({f"{key}{number}": b"v" for number in range(50)})
    with LocalQueueRepository.open(tmp_path / "source") as queue:
        queue.send("m")
    before = rows(there)
    with pytest.raises(InvalidInput, match="not the same in source and target"):
        copy(tmp_path / "source", there)
    assert rows(there) == before
    assert caplog.text == ""  # SQLAlchemy logs an error if a connection is closed before its results


@each_target
def test_second_copy_to_the_same_target_is_refused(target: str, tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    there = place(target, tmp_path)
    copy(tmp_path / "source", there)
    before = rows(there)
    with pytest.raises(InvalidInput, match="empty"):
        copy(tmp_path / "source", there)
    assert rows(there) == before


@each_target
def test_copy_of_a_place_to_itself_is_refused(target: str, tmp_path: Path) -> None:
    there = place(target, tmp_path)
    fill(there)
    before = rows(there)
    with pytest.raises(InvalidInput) as caught:
        copy(there, there)
    assert caught.value.field == "target"
    assert rows(there) == before


CHANGES: dict[str, Callable[[LocalKvRepository], object]] = {
    "put of a copied key": lambda kv: kv.put("00001", b"changed"),
    "put before the other keys": lambda kv: kv.put("!", b"new"),
    "delete of a key that is not copied yet": lambda kv: kv.delete("01400"),
    "put after the other keys": lambda kv: kv.put("~", b"new"),
}


@pytest.mark.exhaustive_if(change=["put before the other keys", "put after the other keys"])
@pytest.mark.postgresql
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("way", ["directory to server", "server to directory"])
def test_source_that_is_written_to_during_the_copy_is_refused(way: str, change: str, tmp_path: Path) -> None:
    """Otherwise the write would be lost. After the writers have stopped, the same copy succeeds."""
    source, target = (str(tmp_path / "source"), new_server())
    if way == "server to directory":
        source, target = target, f"{tmp_path / 'target'}/"
    with LocalKvRepository.open(source) as kv, LocalQueueRepository.open(source) as queue:
        queue.send("m")
        kv.put_many({f"{number:05}": b"v" for number in range(1500)})

        def track(lines: Iterable[Any], _total: int) -> Iterable[Any]:
            for number, line in enumerate(lines):
                if number == 1000:
                    CHANGES[change](kv)
                yield line

        with pytest.raises(InvalidInput, match=r"localkv kv '.*' is not the same in source") as caught:
            copy(source, target, track=track)
        assert caught.value.field == "source"
        assert "stop the processes that write, or use export and import" in str(caught.value)
        assert not any(rows(target).values())
        copy(source, target)
        assert rows(target) == rows(source)


@pytest.mark.postgresql
@pytest.mark.parametrize("lost", ["DROP INDEX qstore_localkv_idx_kv_expires", "DELETE FROM qstore_localqueue_meta"])
def test_damaged_store_is_copied_or_refused_but_never_left_out(lost: str, tmp_path: Path) -> None:
    source = new_server()
    fill(source)
    with closing(postgres.connect(make_url(source))) as connection:
        connection.execute(lost.encode())
    before = rows(source)
    try:
        copy(source, f"{tmp_path / 'target'}/")
    except FormatError:
        return
    assert rows(str(tmp_path / "target")) == before


@pytest.mark.postgresql
def test_several_stores_are_not_copied_to_one_file(tmp_path: Path) -> None:
    source = new_server()
    fill(source)
    with pytest.raises(FormatError, match="a native file contains a single store"):
        copy(source, tmp_path / "data.sqlite")
    assert not any(rows(str(tmp_path)).values())


@pytest.mark.postgresql
@pytest.mark.parametrize("source", ["absent", "absent/", "absent/localkv.sqlite", "empty", "sqlite:///absent.sqlite"])
def test_missing_source_is_refused_and_nothing_is_created(source: str, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    server = new_server()
    given = source if source.startswith("sqlite") else str(tmp_path / source)
    with pytest.raises(InvalidInput) as caught:
        copy(given, server)
    assert caught.value.field == "source"
    assert tables_on(server) == set()
    assert [path.name for path in tmp_path.iterdir()] == ["empty"]


@pytest.mark.postgresql
def test_server_without_stores_is_refused_and_nothing_is_created(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput) as caught:
        copy(new_server(), tmp_path / "target")
    assert caught.value.field == "source"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.postgresql
def test_database_of_another_application_is_refused_as_source_and_target(tmp_path: Path) -> None:
    run_on_file(tmp_path / "theirs.sqlite", "CREATE TABLE messages (id)", "CREATE TABLE kv (a)")
    before = (tmp_path / "theirs.sqlite").read_bytes()
    server = new_server()
    with pytest.raises(FormatError):
        copy(tmp_path / "theirs.sqlite", server)
    assert tables_on(server) == set()
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("m")
    with pytest.raises(FormatError):
        copy(tmp_path / "localqueue.sqlite", tmp_path / "theirs.sqlite")
    assert (tmp_path / "theirs.sqlite").read_bytes() == before


@pytest.mark.parametrize(
    ("url", "named"),
    [
        ("oracle://me:s3cret@host/x", "oracle"),
        ("postgresql+pg8000://me:s3cret@host/x", "pg8000"),
        ("sqlite://", "memory"),
        ("postgresql://me:s3cret@host:port/x", "URL"),
    ],
)
def test_wrong_url_is_refused_as_source_and_target_without_its_password(url: str, named: str, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("m")
    for source, target in ((url, str(tmp_path / "target")), (str(tmp_path), url)):
        with pytest.raises((BackendUnsupported, InvalidInput)) as caught:
            copy(source, target)
        assert named in str(caught.value)
        assert "s3cret" not in str(caught.value)


BAD_ROWS = {
    "invalid UTF-8 in a key": ("localkv", "INSERT INTO kv VALUES (CAST(x'ff61' AS TEXT), x'00', NULL)"),
    "a NUL in a key": ("localkv", "INSERT INTO kv VALUES ('a' || char(0) || 'b', x'00', NULL)"),
    "a key of bytes": ("localkv", "INSERT INTO kv VALUES (x'6162', x'00', NULL)"),
    "a key that is NULL": ("localkv", "INSERT INTO kv VALUES (NULL, x'00', NULL)"),
    "a value of text": ("localkv", "INSERT INTO kv VALUES ('k', 'text', NULL)"),
    "an expiry that is not a number": ("localkv", "INSERT INTO kv VALUES ('k', x'00', 'soon')"),
    "invalid UTF-8 in a payload": (
        "localqueue",
        "INSERT INTO messages VALUES (1, 'text', CAST(x'ff' AS TEXT), 1, 1, 0, NULL)",
    ),
    "a NUL in a payload": ("localqueue", "INSERT INTO messages VALUES (1, 'text', char(0), 1, 1, 0, NULL)"),
    "an attempt beyond 32 bits": ("localqueue", "INSERT INTO messages VALUES (1, 'text', 'a', 1, 1, 9999999999, NULL)"),
    "invalid UTF-8 in an event": (
        "transport",
        "INSERT INTO messages VALUES (1, 'g', CAST(x'7bff7d' AS TEXT), NULL, NULL)",
    ),
    "a NUL in a group": ("transport", "INSERT INTO messages VALUES (1, 'g' || char(0), '{}', NULL, NULL)"),
}


@pytest.mark.postgresql
@pytest.mark.parametrize("kind", BAD_ROWS)
def test_row_that_a_server_cannot_store_is_refused_and_named(kind: str, tmp_path: Path) -> None:
    """A SQLite file can hold such rows if another program has written them."""
    store, bad = BAD_ROWS[kind]
    with opened(str(tmp_path)) as stores:
        stores.localkv.put("good", b"v")
    path, server = tmp_path / f"{store}.sqlite", new_server()
    run_on_file(path, bad)
    before = path.read_bytes()
    with pytest.raises(InvalidInput, match=r"localkv kv |localqueue messages 1|transport messages 1") as caught:
        copy(path, server)
    assert caught.value.field == "source"
    assert path.read_bytes() == before
    assert not any(rows(server).values())


@pytest.mark.postgresql
def test_copy_succeeds_after_a_bad_row_was_corrected(tmp_path: Path) -> None:
    path, server = tmp_path / "localqueue.sqlite", new_server()
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send_many([str(number) for number in range(1200)])
    run_on_file(path, "UPDATE messages SET payload_data = char(0) WHERE id = 1100")
    with pytest.raises(InvalidInput, match="from localqueue messages 1091 to localqueue messages 1100"):
        copy(path, server)
    run_on_file(path, "UPDATE messages SET payload_data = 'corrected' WHERE id = 1100")
    assert copy(path, server) == {"localqueue": 1200}
    assert rows(server) == rows(str(tmp_path))


@each_target
def test_messages_without_a_group_row_and_groups_without_messages_are_copied(target: str, tmp_path: Path) -> None:
    """Another implementation of the format leaves them behind if it is killed between two statements."""
    with TransportRepository.open(tmp_path / "transport.sqlite") as transport:
        transport.publish("without a group row", Event(kind="k"))
    run_on_file(tmp_path / "transport.sqlite", "DELETE FROM groups", "INSERT INTO groups VALUES ('empty', 5.0, 0)")
    there = place(target, tmp_path)
    copy(tmp_path, there)
    assert rows(there)["transport", "messages"] == rows(str(tmp_path))["transport", "messages"]


COPY = """
import resource, sys
from pathlib import Path
from qstore.transfer import copy
used = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_DATA, (used + (280 << 20), resource.RLIM_INFINITY))
print(copy(*sys.argv[1:]))
"""


@pytest.mark.postgresql
@pytest.mark.skipif(not hasattr(resource, "RLIMIT_DATA"), reason="needs a limit of the memory")
def test_values_of_several_megabytes_are_copied_in_little_memory(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "source") as kv:
        for number in range(40):
            kv.put(f"k{number:02}", bytes([number]) * (4 << 20))
    server = new_server()
    assert output_of(COPY, tmp_path / "source", server) == "{'localkv': 40}\n"
    assert output_of(COPY, server, tmp_path / "back") == "{'localkv': 40}\n"
