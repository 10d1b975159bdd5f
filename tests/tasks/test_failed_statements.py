"""No driver gets the parameter of a failed statement into a log, a span or a table."""

import asyncio
import traceback

import pytest

pytest.importorskip("opentelemetry.sdk", reason="the extra test-all contains it")

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import (
    Boolean,
    CheckConstraint,
    Column,
    Date,
    Enum,
    ForeignKey,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    insert,
    select,
    text,
)
from sqlalchemy.exc import StatementError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from qstore.tracing import instrument
from tests.support import mysql
from tests.support.databases import empty_database, for_worker
from tests.support.marks import exhaustive, on_mysql, on_postgresql
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

MARK = "blue-kite-71"

own = MetaData()
users = Table("users", own, Column("name", String(40), primary_key=True))
grants = Table(
    "grants",
    own,
    Column("token", String(40), primary_key=True),
    Column("user_name", ForeignKey(users.c.name)),
    Column("uses", Integer, CheckConstraint("uses >= 0"), nullable=False),
    Column("ends", Date),
    Column("scope", Enum("read", "write", name="scope", validate_strings=True)),
    Column("is_active", Boolean),
)

ROW = {"token": MARK, "uses": 0}
STATEMENTS = {
    "duplicate": (insert(grants), [ROW, ROW]),
    "null": (insert(grants), ROW | {"uses": None}),
    "check": (insert(grants), ROW | {"uses": -1}),
    "foreign key": (insert(grants), ROW | {"user_name": MARK}),
    "number": (text("INSERT INTO grants (token, uses) VALUES (NULL, :mark)"), {"mark": MARK}),
    "date": (insert(grants), ROW | {"ends": MARK}),
    "enum": (insert(grants), ROW | {"scope": MARK}),
    "boolean": (insert(grants), ROW | {"is_active": MARK}),
    "column": (text("SELECT :mark, missing FROM grants"), {"mark": MARK}),
    "syntax": (text("SELECT token FROM grants WHERE AND token = :mark"), {"mark": MARK}),
}

DRIVERS = [
    "sqlite+pysqlite",
    exhaustive("sqlite+aiosqlite"),
    *(on_postgresql(f"postgresql+{driver}") for driver in ("psycopg", "psycopg2", "asyncpg")),
    on_mysql("mysql+pymysql"),
    *(exhaustive(on_mysql(f"mysql+{driver}")) for driver in ("mysqldb", "asyncmy", "aiomysql")),
]


def execute(session, kind):
    session.execute(*STATEMENTS[kind])


def run_calls(tasks, url):
    """Run each statement in a call that dies, and in a step whose error is caught."""

    def send_all(task):
        with disposed(create_engine(url.set(drivername=sync_driver))) as engine:
            for kind in STATEMENTS:
                task.send(engine, kind, in_step=False)
                task.send(engine, kind, in_step=True)

    def fail(session: Session, kind: str, in_step: bool) -> None:
        if not in_step:
            execute(session, kind)
        with pytest.raises(StatementError):
            steps.run("execute", execute, session, kind)
        steps.run("go on", int)

    async def fail_async(session: AsyncSession, kind: str, in_step: bool) -> None:
        if not in_step:
            await session.run_sync(execute, kind)
        with pytest.raises(StatementError):
            await steps.run_async("execute", session.run_sync, execute, kind)
        await steps.run_async("go on", asyncio.sleep, 0)

    async def drain_async():
        engine = create_async_engine(url)
        try:
            await tasks.worker(async_sessionmaker(for_worker(engine))).drain()
        finally:
            await engine.dispose()

    sync_driver = {"mysql": "mysql+pymysql", "postgresql": "postgresql+psycopg"}.get(url.get_backend_name(), "sqlite")
    is_async = url.get_dialect().is_async
    send_all(tasks.task(name="fail", max_attempts=1, atomic=False)(fail_async if is_async else fail))
    if is_async:
        asyncio.run(drain_async())
    else:
        with disposed(create_engine(url)) as engine:
            tasks.worker(sessionmaker(for_worker(engine))).drain()


@pytest.mark.parametrize("driver", DRIVERS)
def test_ten_kinds_of_failed_statements_leave_no_parameter(driver, tmp_path, caplog):
    database, _, name = driver.partition("+")
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    spans = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    instrument(tasks, tracer_provider=provider)

    with empty_database(database, tmp_path / "shop.sqlite") as engine:
        own.create_all(engine)
        metadata.create_all(engine)
        if database == "sqlite":  # it enforces no foreign key by default
            with engine.begin() as connection:
                connection.exec_driver_sql(
                    "CREATE TRIGGER known BEFORE INSERT ON grants WHEN new.user_name NOT NULL"
                    " BEGIN SELECT raise(ABORT, 'no such user'); END"
                )
        url = mysql.with_driver(engine.url, name) if database == "mysql" else engine.url.set(drivername=driver)
        run_calls(tasks, url)

        states = [call.state for call in tasks.find(engine, state=["dead", "succeeded"])]
        with engine.connect() as connection:
            rows = [row for table in metadata.tables.values() for row in connection.execute(select(table))]

    stored = [str(tuple(row)) for row in rows]
    logged = [caplog.text, *("".join(traceback.format_exception(*r.exc_info)) for r in caplog.records if r.exc_info)]
    traced = [span.to_json() for span in spans.get_finished_spans()]
    assert states.count("dead") == len(STATEMENTS)
    assert states.count("succeeded") == len(STATEMENTS)
    for texts in (stored, logged, traced):
        assert any("grants" in shown for shown in texts)
        assert [line for shown in texts for line in shown.splitlines() if MARK in line] == []
