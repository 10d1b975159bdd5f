"""`doctor` finds each kind of problem in the rows and tables of a store, and finds nothing in healthy stores."""

import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event as Flag

import pytest

from qstore import Event, LocalKvRepository, LocalQueueRepository, TransportRepository, doctor
from tests.support.backends import Backend, ManualClock
from tests.support.findings import by_hand, kinds
from tests.support.looking import fill
from tests.support.made_files import made
from tests.support.opening import open_store
from tests.support.reference_files import STORES, make

pytestmark = pytest.mark.slow


def test_doctor_finds_nothing_in_healthy_stores_and_changes_nothing(tmp_path: Path) -> None:
    backend = Backend(tmp_path)
    fill(backend, ManualClock(time.time()))
    backend.close()
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert kinds(tmp_path) == {}
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_doctor_reports_a_target_that_cannot_be_opened(tmp_path: Path) -> None:
    assert "there is no store" in kinds(tmp_path)["cannot be opened"]
    assert "Connection refused" in kinds("postgresql://me:s3cret@127.0.0.1:1/x")["cannot be opened"]
    assert "s3cret" not in str(doctor("postgresql://me:s3cret@127.0.0.1:1/x"))


def test_doctor_reports_a_damaged_page_and_examines_the_other_stores(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put_many({f"{number}": b"v" * 1000 for number in range(50)})
    damaged = tmp_path / "localkv.sqlite"
    with closing(sqlite3.connect(damaged)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        [(page, size)] = connection.execute(
            "SELECT rootpage, page_size FROM sqlite_master, pragma_page_size WHERE name = 'kv'"
        ).fetchall()
    with damaged.open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(bytes(size))
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("text")
        queue.dead_letter(queue.receive()[0], "no such order")
    found = kinds(tmp_path)
    assert "restore a backup" in found["cannot be read"]
    assert "1 message is a dead letter" in found["dead letters"]


@pytest.mark.parametrize(
    ("store", "statement", "said"),
    [
        ("transport", "UPDATE group_schedule SET head_seq = head_seq + 7", "differ from the messages"),
        ("transport", "DROP INDEX idx_group_schedule", "idx_group_schedule are missing"),
        ("localqueue", "DROP INDEX idx_messages_visible", "missing"),
        ("localkv", "UPDATE qstore_alembic_version SET version_num = 'localkv.v9'", "localkv.v9"),
        ("localkv", "DELETE FROM meta", "marker"),
    ],
)
def test_doctor_reports_a_damaged_store(store: str, statement: str, said: str, tmp_path: Path) -> None:
    path = tmp_path / f"{store}.sqlite"
    path.write_bytes(made(store).read_bytes())
    with TransportRepository.open(tmp_path / "transport.sqlite") as transport:
        transport.publish("g", Event(kind="k"))
    by_hand(path, statement)
    assert said in kinds(path)["not whole"]


@pytest.mark.parametrize("store", STORES)
def test_file_of_another_program_is_fine_before_qstore_opens_it(store: str, tmp_path: Path) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, journal_mode="wal", filled=True)
    found = doctor(path)
    problems = {each.kind for each in found if each.severity == "problem"}
    assert problems == (set() if store == "localkv" else {"no worker"})  # the messages of the file are old
    hints = [str(each) for each in found if each.kind == "new to qstore"]
    assert len(hints) == (store != "localkv")  # qstore adds nothing to the localkv
    assert all("the file is fine; qstore adds its side tables when it first opens it" in hint for hint in hints)
    open_store(path, store).close()
    assert set(kinds(path)) == problems


def test_doctor_reports_messages_that_no_claim_returns(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    path.write_bytes(made("transport").read_bytes())
    by_hand(
        path,
        "INSERT INTO messages (group_id, event) VALUES ('orphan', '{}')",
        "INSERT INTO messages (group_id, event, locked_by) VALUES ('stuck', '{}', 'gone')",
        "INSERT INTO groups (group_id) VALUES ('stuck')",
    )
    assert set(kinds(path)) == {"orphaned", "stuck"}
    commands = {each.kind: each.command for each in doctor(path)}
    assert (commands["orphaned"], commands["stuck"]) == ("repair PLACE", "release PLACE 2 --store transport")


def test_doctor_finds_nothing_while_workers_are_busy(tmp_path: Path) -> None:
    done = Flag()
    with TransportRepository.open(tmp_path) as transport:
        transport.publish_many([(f"g{number}", Event(kind="k")) for number in range(5) for _ in range(3)])

        def work() -> None:
            while not done.is_set():
                lease = transport.claim("w", 60)
                if lease is not None:
                    transport.publish(lease.group_id, Event(kind="next"))
                    transport.ack(lease)

        with ThreadPoolExecutor(2) as workers:
            running = [workers.submit(work) for _ in range(2)]
            try:
                assert kinds(tmp_path) == {}
            finally:
                done.set()
            for each in running:
                each.result()


@pytest.mark.parametrize("delayed", [False, True])
def test_doctor_reports_a_group_that_has_been_blocked_for_more_than_an_hour(delayed: bool, tmp_path: Path) -> None:
    def found(directory: str, minutes_ago: int, lease_time: int, messages: int) -> dict[str, str]:
        clock = ManualClock(time.time() - minutes_ago * 60)
        with TransportRepository.open(tmp_path / directory, clock=clock) as transport:
            transport.publish_many([("orders", Event(kind="k"))] * messages)
            lease = transport.claim("lost worker", lease_time)
            assert lease is not None
            if delayed:
                transport.nack(lease, delay=lease_time)
        return kinds(tmp_path / directory)

    assert found("for half an hour", 0, 1800, messages=3) == {}
    assert found("without other messages", 90, 86_400, messages=1) == {}
    assert list(found("for the next day", 0, 86_400, messages=3)) == ["blocked"]
    blocked = found("blocked", 90, 7200, messages=3)
    assert list(blocked) == ["blocked"]
    reason = "message 1 is delayed until" if delayed else "'lost worker' has message 1 until"
    assert f"group 'orders' is blocked: {reason}" in blocked["blocked"]


def test_doctor_names_the_message_in_flight_and_counts_the_other_blocked_groups(tmp_path: Path) -> None:
    """A message that was returned from the dead letters can come before the one in flight."""
    with TransportRepository.open(tmp_path) as transport:
        transport.publish_many([(group, Event(kind="k")) for group in ("a", "a", "b", "b", "c", "c")])
        first = transport.claim("w")
        assert first is not None
        transport.dead_letter(first)
        assert len(transport.claim_many("lost worker", 3, 86_400)) == 3
        transport.redrive()
    [found] = [each for each in doctor(tmp_path) if each.kind == "blocked"]
    assert "group 'a' is blocked: 'lost worker' has message 2 until" in found.sentence
    assert found.sentence.endswith("2 other groups are blocked, too")
    assert found.command == "release PLACE 2 --store transport"
