"""How errors of PostgreSQL become errors of qstore: conflicts, full disks, missing tables and lost connections."""

import asyncio
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from qstore import (
    AsyncLocalKvRepository,
    BackendUnsupported,
    FormatError,
    LocalKvRepository,
    LocalQueueRepository,
    Naming,
    StoreBusy,
    StoreFull,
    TransportRepository,
    open_engine,
)
from qstore.backends.database.error_kinds import severity
from tests.support import postgres
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


DRIVERS = pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
BINDS = pytest.mark.parametrize("joined", [False, True], ids=["own", "joined"])


def outcome(url: URL, driver: str, work: Callable[[Any], Any]) -> BaseException | None:
    """Call `put` through a driver, and return the exception that it raises."""

    async def through_asyncpg() -> BaseException | None:
        engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
        kv = AsyncLocalKvRepository(engine, naming=MOUNTED)
        try:
            await kv.put("k", b"v")
        except Exception as error:  # noqa: BLE001  the caller checks it
            return error
        finally:
            await engine.dispose()
        return None

    if driver == "asyncpg":
        return asyncio.run(through_asyncpg())
    engine = create_engine(url)
    try:
        work(LocalKvRepository(engine, naming=MOUNTED))
    except Exception as error:  # noqa: BLE001  the caller checks it
        return error
    finally:
        engine.dispose()
    return None


def put(kv: LocalKvRepository) -> None:
    kv.put("k", b"v")


def refuse(url: URL, state: str) -> None:
    """Create a trigger that refuses every put with a SQLSTATE."""
    with postgres.connect(url) as connection:
        body = f"BEGIN RAISE EXCEPTION 'refused' USING ERRCODE = '{state}'; END"
        connection.execute(f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$".encode())
        connection.execute("CREATE TRIGGER refuse BEFORE INSERT ON qstore_localkv_kv EXECUTE FUNCTION refuse()")


@DRIVERS
@pytest.mark.parametrize(
    ("state", "kind"),
    [
        ("40001", StoreBusy),
        ("40P01", StoreBusy),
        ("55P03", StoreBusy),
        ("53300", StoreBusy),
        ("53100", StoreFull),
        ("53200", StoreFull),
        ("25006", BackendUnsupported),
        ("42501", DBAPIError),
    ],
)
def test_the_sqlstate_decides_which_error_is_raised(
    url: URL, driver: str, state: str, kind: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.backends.postgresql.database.RETRY_DELAYS", (0.0,) * 3)
    refuse(url, state)
    error = outcome(url, driver, put)
    assert type(error) is kind or (kind is DBAPIError and isinstance(error, DBAPIError))
    assert kind is DBAPIError or (error is not None and isinstance(error.__cause__, DBAPIError))


def test_a_call_with_too_many_groups_for_the_servers_memory_writes_nothing(url: URL) -> None:
    if not postgres._running:
        pytest.skip("on a server that other tests are using, their calls would fail, too")
    with postgres.connect(url) as connection:
        settings = "current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int"
        [locks] = connection.execute(f"SELECT {settings}".encode()).fetchone() or [0]
    with TransportRepository.open(url, event_type=str) as transport:
        with pytest.raises(StoreFull, match="max_locks_per_transaction"):
            transport.publish_many((f"group {number}", "event") for number in range(4 * locks))
        assert transport.claim("worker") is None


@pytest.mark.parametrize("opens", [False, True], ids=["engine", "opened"])
def test_connections_to_a_read_only_server_are_replaced(url: URL, opens: bool) -> None:
    """During a failover, the name of the server can lead to a replica for a while."""
    is_read_only = f"ALTER DATABASE {url.database} SET default_transaction_read_only = {{}}"
    with postgres.connect(url) as administrator:
        administrator.execute(is_read_only.format("on").encode())
        engine = create_engine(url)
        with LocalKvRepository.open(url) if opens else LocalKvRepository(engine, naming=MOUNTED) as kv:
            with pytest.raises(BackendUnsupported, match="read-only"):
                kv.put("k", b"v")
            administrator.execute(is_read_only.format("off").encode())
            kv.put("k", b"v")
            assert kv.get("k") == b"v"
        engine.dispose()


@DRIVERS
def test_a_panic_of_a_full_server_raises_the_drivers_error_because_the_outcome_is_unknown(
    url: URL, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server panics if it has no space for its log, for example in a commit. The SQLSTATE is also 53100."""
    refuse(url, "53100")
    told = []

    def panic(error: BaseException) -> str:
        told.append(severity(error))
        return "PANIC"

    monkeypatch.setattr("qstore.backends.database.errors.severity", panic)
    error = outcome(url, driver, put)
    assert isinstance(error, DBAPIError)
    assert told == ["ERROR"]


def test_a_temporary_conflict_is_retried_and_never_raised(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SEQUENCE tries")
        connection.exec_driver_sql(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF nextval('tries') <= 5 THEN"
            " RAISE EXCEPTION 'refused' USING ERRCODE = '40001'; END IF; RETURN new; END $$"
        )
        connection.exec_driver_sql(
            "CREATE TRIGGER refuse BEFORE INSERT ON qstore_localkv_kv FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
    kv = LocalKvRepository(engine, naming=MOUNTED)
    kv.put("k", b"v")
    assert kv.get("k") == b"v"


@DRIVERS
def test_a_read_only_database_can_be_read_and_refuses_writes(url: URL, driver: str) -> None:
    put(LocalKvRepository(engine := create_engine(url), naming=MOUNTED))
    LocalKvRepository(engine, naming=MOUNTED).put("expired", b"v", ttl=0)
    engine.dispose()
    with postgres.connect(url) as connection:
        connection.execute(f"ALTER DATABASE {url.database} SET default_transaction_read_only = on".encode())
    assert type(outcome(url, driver, put)) is BackendUnsupported
    assert outcome(url, "psycopg", lambda kv: (kv.get("k"), kv.get("expired"), kv.scan_prefix(""))) is None


def test_an_engine_that_was_opened_as_read_only_can_only_read(url: URL) -> None:
    writable = create_engine(url)
    LocalKvRepository(writable, naming=MOUNTED).put("k", b"v", ttl=0)
    writable.dispose()
    engine = open_engine(url, read_only=True)
    kv = LocalKvRepository(engine, naming=MOUNTED)
    assert kv.get("k") is None
    with postgres.connect(url) as connection:
        expired_there = connection.execute("SELECT count(*) FROM qstore_localkv_kv").fetchone()
    try:
        with pytest.raises(BackendUnsupported, match="read-only"):
            kv.put("l", b"v")
    finally:
        engine.dispose()
    assert expired_there == (1,)


@BINDS
@pytest.mark.parametrize("call", ["get", "put", "scan", "claim", "publish", "receive"])
def test_missing_tables_are_named_and_the_callers_transaction_can_continue(
    engine: Engine, call: str, *, joined: bool
) -> None:
    elsewhere = Naming("elsewhere_")
    with Session(engine) as session:
        bind: Any = session if joined else engine
        session.execute(text("CREATE TABLE orders (id int)"))
        calls: dict[str, Callable[[], Any]] = {
            "get": lambda: LocalKvRepository(bind, naming=elsewhere).get("k"),
            "put": lambda: LocalKvRepository(bind, naming=elsewhere).put("k", b"v"),
            "scan": lambda: LocalKvRepository(bind, naming=elsewhere).scan_prefix("k"),
            "claim": lambda: TransportRepository(bind, naming=elsewhere).claim("w", 1),
            "publish": lambda: TransportRepository(bind, naming=elsewhere, event_type=str).publish("g", "e"),
            "receive": lambda: LocalQueueRepository(bind, naming=elsewhere).receive(),
        }
        with pytest.raises(FormatError, match=r"migrate\.upgrade"), session.begin_nested():
            calls[call]()
        assert session.execute(text("SELECT count(*) FROM orders")).scalar() == 0


def end_sessions(url: URL) -> None:
    with postgres.connect(url) as connection:
        connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )


@pytest.mark.skipif(
    tuple(map(int, psycopg.__version__.split(".")[:2])) < (3, 3),
    reason="older releases do not pass on why the server ended the session, so the outcome is unknown",
)
@pytest.mark.parametrize("call", ["publish", "publish_many", "send_many", "claim"])
@pytest.mark.parametrize("at", [1, 2, 3])
def test_a_call_is_repeated_if_the_server_ends_its_session_at_any_statement(
    url: URL, engine: Engine, call: str, at: int
) -> None:
    transport = TransportRepository(engine, naming=MOUNTED, event_type=str)
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    calls: dict[str, Callable[[], Any]] = {
        "publish": lambda: transport.publish("g", "e"),
        "publish_many": lambda: transport.publish_many([("g", "e"), ("h", "e")]),
        "send_many": lambda: queue.send_many(["p", "p"]),
        "claim": lambda: transport.claim("w", 60),
    }
    left = [at]

    def lose(*_: Any) -> None:
        left[0] -= 1
        if left[0] == 0:
            end_sessions(url)

    calls[call]()
    event.listen(engine, "before_cursor_execute", lose)
    calls[call]()
    event.remove(engine, "before_cursor_execute", lose)
    calls[call]()
    counts = "SELECT count(*) FROM qstore_transport_messages UNION ALL SELECT count(*) FROM qstore_localqueue_messages"
    with postgres.connect(url) as connection:
        numbers = [number for (number,) in connection.execute(counts).fetchall()]
    assert sum(numbers) == {"publish": 3, "claim": 0}.get(call, 6)


def test_a_session_that_ends_while_it_begins_is_replaced(url: URL) -> None:
    engine = create_engine(url)
    lost: list[Any] = []

    def lose(connection: Any, _record: object) -> None:
        if not lost:
            lost.append(connection)
            end_sessions(url)
            connection.execute("SELECT 1")

    event.listen(engine, "connect", lose)
    assert LocalKvRepository(engine).get("k") is None
    assert lost
    engine.dispose()


def test_a_session_that_ends_before_asyncpg_is_set_up_is_replaced(url: URL) -> None:
    engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
    lost: list[Any] = []

    def lose(connection: Any, _record: object) -> None:
        if not lost:
            lost.append(connection)
            end_sessions(url)
            while not connection.driver_connection.is_closed():
                await_only(asyncio.sleep(0.01))

    async def main() -> None:
        kv = AsyncLocalKvRepository(engine, naming=MOUNTED)
        try:
            await kv.put("k", b"old")
            await engine.dispose()
            event.listen(engine.sync_engine, "connect", lose, insert=True)  # before SQLAlchemy's own listener
            await kv.put("k", b"new")
        finally:
            await engine.dispose()

    asyncio.run(main())
    assert lost
    with postgres.connect(url) as connection:
        assert connection.execute("SELECT value FROM qstore_localkv_kv").fetchall() == [(b"new",)]


def test_a_connection_lost_in_a_callers_transaction_raises_store_busy_and_undoes_it(url: URL, engine: Engine) -> None:
    with Session(engine) as session:
        transport = TransportRepository(session, naming=MOUNTED, event_type=str)
        transport.publish("g", "1")
        end_sessions(url)
        with pytest.raises(StoreBusy, match="repeat the whole transaction"):
            transport.publish("g", "2")
        session.rollback()
        assert transport.claim("w", 60) is None


def test_a_role_with_too_many_connections_raises_store_busy(url: URL) -> None:
    """psycopg has no SQLSTATE for this error."""
    with postgres.connect(url) as connection:
        role = f"limited_{url.database}"
        connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'p' CONNECTION LIMIT 1".encode())
        connection.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}".encode())
    engine = create_engine(url.set(username=role, password="p"))
    with engine.connect(), pytest.raises(StoreBusy) as caught:
        LocalKvRepository(engine, naming=MOUNTED).get("k")
    engine.dispose()
    cause = caught.value.__cause__
    assert isinstance(cause, DBAPIError)
    assert isinstance(cause.orig, psycopg.OperationalError)
    assert cause.orig.sqlstate is None


@DRIVERS
def test_a_server_that_refuses_connections_raises_store_busy(url: URL, driver: str) -> None:
    """For example while it starts. With SQLAlchemy 2.0, asyncpg's errors arrive here unchanged."""
    allow = f"ALTER DATABASE {url.database} ALLOW_CONNECTIONS"

    async def main() -> None:
        engine = create_async_engine(url.set(drivername=f"postgresql+{driver}"))
        kv = AsyncLocalKvRepository(engine, naming=MOUNTED)
        await kv.put("k", b"v")
        await engine.dispose()
        with postgres.connect(postgres.server()) as connection:
            connection.execute(f"{allow} false".encode())
            try:
                with pytest.raises(StoreBusy, match="cannot connect to the server"):
                    await kv.put("k", b"v")
            finally:
                connection.execute(f"{allow} true".encode())

    asyncio.run(main())
