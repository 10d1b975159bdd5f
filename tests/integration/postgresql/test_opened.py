"""Stores that were opened by the URL of a PostgreSQL database. Their statements run on the driver's connections."""

import gc
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, event
from sqlalchemy.exc import DBAPIError

from qstore import LocalKvRepository, StaleLease, StoreBusy, TransportRepository
from tests.support import postgres
from tests.support.backends import LOCK_GROUP
from tests.support.systems import only_unix

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


CLIENTS = """FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND backend_type = 'client backend' AND position('pg_stat_activity' IN query) = 0"""
"""The last condition leaves out earlier queries of this kind, whose sessions may be ending."""


@pytest.fixture
def messages(url: URL) -> Iterator[TransportRepository[str]]:
    with TransportRepository.open(url, event_type=str) as messages:
        yield messages


def sessions(url: URL) -> set[int]:
    """Return the process ids of the store's sessions."""
    with postgres.connect(url) as connection:
        return {pid for (pid,) in connection.execute(f"SELECT pid {CLIENTS}".encode())}


def check_sessions_end(url: URL) -> None:
    deadline = time.monotonic() + 30
    while sessions(url) and time.monotonic() < deadline:
        pass
    assert sessions(url) == set()


def refuse(url: URL, table: str, events: str, state: str) -> None:
    """Create a trigger that refuses changes with a SQLSTATE."""
    with postgres.connect(url) as connection:
        body = f"BEGIN RAISE EXCEPTION 'refused' USING ERRCODE = '{state}'; END"
        connection.execute(f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$".encode())
        connection.execute(f"CREATE TRIGGER refuse BEFORE {events} ON {table} EXECUTE FUNCTION refuse()".encode())


def bury(messages: TransportRepository[str], event: str) -> None:
    """Publish a message, and move it to the dead letters."""
    messages.publish("g", event)
    lease = messages.claim("w")
    assert lease is not None
    messages.dead_letter(lease)


def use_many_statements(messages: TransportRepository[str]) -> None:
    """A claim_many has another statement for each number of groups."""
    for max_groups in range(1, 130):
        messages.publish("g", "e")
        [lease] = messages.claim_many("w", max_groups)
        messages.ack(lease)


def test_unknown_error_is_raised_as_that_of_sqlalchemy(url: URL) -> None:
    refuse(url, "qstore_localkv_kv", "INSERT", "42501")
    with LocalKvRepository.open(url) as kv, pytest.raises(DBAPIError) as caught:
        kv.put("k", b"v")
    assert isinstance(caught.value.orig, psycopg.errors.InsufficientPrivilege)
    assert not caught.value.connection_invalidated


@pytest.mark.parametrize("statements", ["few", "many"])
def test_operation_of_several_statements_is_rolled_back_after_an_error(
    url: URL, messages: TransportRepository[str], statements: str
) -> None:
    """After an error, the server refuses everything except ROLLBACK. So no other statement can then be forgotten."""
    bury(messages, "e")
    refuse(url, "qstore_transport_dead_letters", "DELETE", "42501")
    if statements == "many":
        use_many_statements(messages)
    before = sessions(url)
    with pytest.raises(DBAPIError, match="refused"):
        messages.redrive()
    assert messages.claim("w") is None
    assert sessions(url) == before


def test_stale_lease_keeps_the_connection(url: URL, messages: TransportRepository[str]) -> None:
    messages.publish("g", "e")
    lease = messages.claim("w")
    assert lease is not None
    messages.release(lease.seq)
    assert messages.claim("other") is not None
    before = sessions(url)
    with pytest.raises(StaleLease):
        messages.ack(lease)
    assert sessions(url) == before


@pytest.mark.skipif(
    tuple(map(int, psycopg.__version__.split(".")[:2])) < (3, 3),
    reason="older releases do not pass on why the server ended the session, so the outcome is unknown",
)
def test_call_is_repeated_if_the_server_ends_its_session_meanwhile(
    url: URL, messages: TransportRepository[str]
) -> None:
    """The call waits for the lock of a group when its session is ended."""
    messages.publish("g", "1")
    with postgres.connect(url) as holder, holder.transaction():
        holder.execute(LOCK_GROUP.format("g").encode())
        publishing = threading.Thread(target=messages.publish, args=("g", "2"))
        publishing.start()
        end = f"SELECT pg_terminate_backend(pid) {CLIENTS} AND wait_event_type = 'Lock'"
        while holder.execute(end.encode()).fetchone() is None:
            pass
    publishing.join()
    with postgres.connect(url) as connection:
        events = connection.execute("SELECT event FROM qstore_transport_messages ORDER BY seq").fetchall()
    assert events == [('"1"',), ('"2"',)]


def test_connection_that_cannot_be_opened_raises_store_busy(url: URL, messages: TransportRepository[str]) -> None:
    engine: Any = messages._engine
    engine.dispose()

    def fail(*_: object) -> None:
        raise psycopg.OperationalError("the server is starting")

    event.listen(engine, "do_connect", fail)
    with pytest.raises(StoreBusy, match="the server is starting"):
        messages.publish("g", "e")
    event.remove(engine, "do_connect", fail)
    assert messages.publish("g", "e")


def test_call_succeeds_if_the_server_accepts_the_second_connection(
    url: URL, messages: TransportRepository[str]
) -> None:
    engine: Any = messages._engine
    engine.dispose()
    failures = iter([psycopg.OperationalError("the server is starting")])

    def fail_once(*_: object) -> None:
        for error in failures:
            raise error

    event.listen(engine, "do_connect", fail_once)
    assert messages.publish("g", "e")


class TimeLimit(Exception):
    """Raised by a signal handler."""


@contextmanager
def time_limit_while_waiting(url: URL) -> Iterator[None]:
    """Let the block wait for the lock of the group `g`, until a signal handler raises TimeLimit there."""

    def interrupt(*_: object) -> None:
        raise TimeLimit

    before = signal.signal(signal.SIGALRM, interrupt)
    with postgres.connect(url) as holder, holder.transaction():
        holder.execute(LOCK_GROUP.format("g").encode())
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        try:
            with pytest.raises(TimeLimit):
                yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, before)


@only_unix("SIGALRM")
def test_exception_of_a_signal_handler_in_a_statement_drops_the_connection(
    url: URL, messages: TransportRepository[str]
) -> None:
    messages.publish("g", "1")
    with time_limit_while_waiting(url):
        messages.publish("g", "2")
    assert messages.publish("h", "3")
    lease = messages.claim("w")
    assert lease is not None
    assert lease.event == "1"


@only_unix("SIGALRM")
def test_exception_of_a_signal_handler_in_an_operation_of_several_statements_reaches_the_caller(
    url: URL, messages: TransportRepository[str]
) -> None:
    bury(messages, "e")
    with time_limit_while_waiting(url):
        messages.redrive()
    assert messages.redrive() == 1


def test_message_is_given_back_if_ctrl_c_comes_too_late_to_cancel_the_claim(
    messages: TransportRepository[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then psycopg raises the KeyboardInterrupt after it has read the result."""
    messages.publish("g", "e")
    wait = psycopg.Connection.wait
    waits = count()

    def interrupted(*args: Any) -> Any:
        result = wait(*args)
        if next(waits) == 1:  # the first one prepares the statement
            raise KeyboardInterrupt
        return result

    monkeypatch.setattr(psycopg.Connection, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        messages.claim("w")
    lease = messages.claim("w")
    assert lease is not None
    assert lease.attempt == 1


def test_closing_the_repository_ends_its_sessions(url: URL) -> None:
    messages = TransportRepository.open(url, event_type=str)
    messages.publish("g", "e")
    assert len(sessions(url)) == 1
    messages.close()
    check_sessions_end(url)


@pytest.mark.filterwarnings("ignore:.*was deleted while still open:ResourceWarning")  # from psycopg
def test_store_without_a_reference_ends_its_sessions(url: URL) -> None:
    messages = TransportRepository.open(url, event_type=str)
    messages.publish("g", "e")
    assert sessions(url)
    del messages
    gc.collect()
    check_sessions_end(url)


def test_idle_connection_is_replaced_after_the_engine_was_disposed(
    url: URL, messages: TransportRepository[str]
) -> None:
    messages.publish("g", "1")
    before = sessions(url)
    assert messages._engine is not None
    messages._engine.dispose()
    messages.publish("g", "2")
    assert not before & sessions(url)


def test_threads_wait_for_a_connection_if_the_pool_has_no_more(url: URL, messages: TransportRepository[str]) -> None:
    """The pool opens at most 15 connections."""
    with ThreadPoolExecutor(40) as threads:
        published = list(threads.map(messages.publish, [f"g{number % 50}" for number in range(2000)], ["e"] * 2000))
    assert len(set(published)) == 2000
    assert len(sessions(url)) <= 15


def test_result_of_an_idle_connection_is_freed(url: URL) -> None:
    with LocalKvRepository.open(url) as kv:
        kv.put("k", b"v")
        assert kv.get("k") == b"v"
        [idle] = kv._database._idle  # type: ignore[attr-defined]  # OpenedPostgreSQLDatabase
        assert idle.statements._converter.pgresult.ntuples == 0


def test_server_keeps_at_most_100_prepared_statements_for_a_connection(messages: TransportRepository[str]) -> None:
    use_many_statements(messages)
    use_many_statements(messages)
    [idle] = messages._database._idle  # type: ignore[attr-defined]  # OpenedPostgreSQLDatabase
    prepared = idle.statements.execute("SELECT name FROM pg_prepared_statements").rows
    assert len([name for (name,) in prepared if name.startswith("qstore")]) == 100


def test_opening_a_store_imports_all_modules_that_its_calls_need(url: URL) -> None:
    """If a signal handler or a forked child also used the store during an import, this would fail."""
    script = f"""
import sys
from qstore import TransportRepository
with TransportRepository.open({url.render_as_string(hide_password=False)!r}, event_type=str) as messages:
    before = set(sys.modules)
    messages.publish("g", "e")
    messages.ack(messages.claim("w"))
    print(*(name for name in set(sys.modules) - before if name.startswith("qstore")))
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "\n"
