"""Mounting, upgrades and operations change nothing of the application. Case H11."""

import logging
import shutil
import subprocess
import sys
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, MetaData, NullPool, Pool, create_engine, event
from sqlalchemy.engine.interfaces import Dialect
from sqlalchemy.orm import Mapper, Session, sessionmaker

from qstore import Event, migrate, mount
from qstore.backends.sqlite.host_transaction import TAKE_WRITE_LOCK
from tests.integration.host_modes import (
    BINDS,
    MODES,
    OPERATIONS,
    STORES,
    HostDatabase,
    Order,
    Template,
    host_database,
    make_template,
)
from tests.support.situations import disposed, host_engine

pytestmark = pytest.mark.slow

each_bind = pytest.mark.parametrize("bind", BINDS)
each_mode = pytest.mark.parametrize("mode", MODES)

PRAGMAS = (
    *("busy_timeout", "cache_size", "defer_foreign_keys", "foreign_keys", "journal_mode", "journal_size_limit"),
    *("locking_mode", "mmap_size", "query_only", "read_uncommitted", "recursive_triggers", "secure_delete"),
    *("synchronous", "temp_store", "trusted_schema", "wal_autocheckpoint", "writable_schema"),
)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Template:
    return make_template(tmp_path_factory.mktemp("template"))


def _listeners(target: Any) -> dict[str, list[object]]:
    dispatch = target.dispatch
    return {name: list(getattr(dispatch, name)) for name in dispatch._event_names}


def _class_listeners() -> dict[type, dict[str, list[object]]]:
    """Return the listeners for all engines, pools, sessions, mappers and metadata of the process."""
    kinds = (Engine, Connection, Pool, Dialect, Session, sessionmaker, Mapper, MetaData)
    found: dict[type, dict[str, list[object]]] = {}
    for kind in kinds:
        dispatch: Any = getattr(kind, "dispatch", None)
        if dispatch is not None:
            found[kind] = {
                name: list(getattr(dispatch, name)._clslevel.get(kind, ())) for name in dispatch._event_names
            }
    return found


def _settings(engine: Engine, connection: Connection) -> dict[str, object]:
    driver = connection.connection.driver_connection
    assert driver is not None
    return {
        **{name: driver.execute(f"PRAGMA {name}").fetchall() for name in PRAGMAS},
        "level": (connection.get_isolation_level(), connection.default_isolation_level, driver.isolation_level),
        "autocommit": getattr(driver, "autocommit", None),
        "factories": (driver.row_factory, driver.text_factory),
        "options": (dict(connection.get_execution_options()), dict(engine.get_execution_options())),
    }


def _engine_state(engine: Engine) -> dict[str, object]:
    """Return the state of an engine, with the settings of a used and of a new connection."""
    with engine.connect() as pooled:
        used = _settings(engine, pooled)
        with engine.connect() as fresh:
            new = _settings(engine, fresh)
    return {
        "used": used,
        "new": new,
        "listeners": [_listeners(target) for target in (engine, engine.pool, engine.dialect)],
        "pool": (type(engine.pool), engine.pool.status()),
        "echo": engine.echo,
        "dialect": {
            name: value for name, value in vars(engine.dialect).items() if "isolation" in name or "begin" in name
        },
    }


def _logger_states() -> dict[str, tuple[object, ...]]:
    """Return the state of all loggers that have settings of their own."""
    names = [name for name, it in logging.root.manager.loggerDict.items() if isinstance(it, logging.Logger)]
    loggers = [logging.root, *map(logging.getLogger, sorted(names))]
    found = {it.name: (it.level, list(it.handlers), it.propagate, it.disabled, list(it.filters)) for it in loggers}
    return {name: state for name, state in found.items() if state != (logging.NOTSET, [], True, False, [])}


def _all_operations(host: HostDatabase) -> None:
    for act in OPERATIONS.values():
        act(host)
    host.localkv().put("expired", b"", ttl=0)
    assert host.localkv().get("expired") is None
    assert host.localkv().scan_prefix("").items


@each_mode
@each_bind
def test_operations_and_upgrades_do_not_change_the_applications_engine(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template) as host:
        host.bind.close()
        before, logs, classes = _engine_state(host.engine), _logger_states(), _class_listeners()
        host.bind = BINDS[bind](host.engine)
        migrate.upgrade(host.bind, naming=STORES.naming)
        _all_operations(host)
        host.bind.commit()
        host.bind.close()
        migrate.upgrade(host.engine, naming=STORES.naming)
        migrate.check(host.engine, naming=STORES.naming)
        host.bind = host.engine
        host.clock.advance(61)
        assert host.transport().claim("w", 5) is not None
        assert host.localkv().get("expired") is None
        assert _engine_state(host.engine) == before
        assert _logger_states() == logs
        assert _class_listeners() == classes


FIRST_MOUNT = """
import sys
from sqlalchemy import MetaData, create_engine, event
import qstore

def note(target, name, *_, **__):
    is_foreign_class = isinstance(target, type) and not target.__module__.startswith("qstore")
    if is_foreign_class or target in (engine, engine.pool, engine.dialect):
        print(getattr(target, "__name__", target), name)

engine = create_engine(sys.argv[1])
qstore.migrate.upgrade(engine, naming=qstore.Naming("qstore_"))
with qstore.open_view(engine) as view:
    event.listen = note
    view.models.KvEntry
print("first mount:")
qstore.mount(MetaData(), stores=["transport", "localqueue"])
print("later:")
stores = qstore.mount(MetaData())
stores.localkv(engine).topic("news", str)
engine.dispose()
"""


def test_a_mount_changes_no_engine_and_no_class_except_for_six_listeners(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FIRST_MOUNT, f"sqlite:///{tmp_path}/shop.sqlite"]
    assert subprocess.check_output(command, text=True).splitlines() == [
        "first mount:",
        "Index before_create",
        "Session after_transaction_create",
        "Session before_commit",
        "Session after_commit",
        "Session after_rollback",
        "Session after_transaction_end",
        "later:",
    ]


@each_mode
def test_a_further_mount_changes_no_engine_and_no_class(mode: str, tmp_path: Path, template: Template) -> None:
    with host_database(tmp_path, mode, "Connection", template) as host:
        before, logs, classes = _engine_state(host.engine), _logger_states(), _class_listeners()
        stores = mount(MetaData(), prefix="more_")
        for bound in (host.engine, host.bind):
            stores.transport(bound).close()
            stores.localkv(bound).close()
            stores.localqueue(bound).close()
        assert (_engine_state(host.engine), _logger_states(), _class_listeners()) == (before, logs, classes)
        assert not host.bind.in_transaction()


def test_another_engine_of_the_application_keeps_its_settings(template: Template, tmp_path: Path) -> None:
    with disposed(host_engine(tmp_path / "other.sqlite", poolclass=NullPool)) as other:
        event.listen(other, "connect", lambda driver, _record: driver.execute("PRAGMA busy_timeout = 7").close())
        before = _engine_state(other)
        with host_database(tmp_path, "legacy", "Session", template) as host:
            _all_operations(host)
            host.bind.commit()
        assert _engine_state(other) == before


def test_the_comparison_detects_a_change(template: Template, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with host_database(tmp_path, "legacy", "Session", template) as host:
        before, classes = _engine_state(host.engine), _class_listeners()
        with host.engine.connect() as connection:
            connection.exec_driver_sql("PRAGMA busy_timeout = 7")
        assert _engine_state(host.engine) != before

        def listener(*_: object) -> None:
            """Listen for the begin of a transaction."""

        monkeypatch.setattr(
            Engine, "_has_events", Engine._has_events
        )  # SQLAlchemy does not reset this when the listener is removed
        event.listen(Engine, "begin", listener)
        try:
            assert _class_listeners() != classes
        finally:
            event.remove(Engine, "begin", listener)


@each_mode
def test_operations_do_not_change_or_flush_the_applications_session(
    mode: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, "Session", template) as host:
        host.sql("INSERT INTO orders VALUES ('loaded')")
        session: Session = host.bind
        loaded = session.get(Order, "loaded")
        assert loaded is not None
        waiting = Order(name="waiting")
        session.add(waiting)

        def state() -> tuple[object, ...]:
            return (
                session.autoflush,
                session.expire_on_commit,
                session.is_active,
                dict(session.info),
                set(session.new),
                set(session.dirty),
                set(session.deleted),
                set(session.identity_map.keys()),
                dict(vars(loaded)),
                session.get_transaction(),
                session.get_nested_transaction(),
                _listeners(session),
            )

        before = state()
        _all_operations(host)
        assert state() == before
        assert set(session.new) == {waiting}
        session.commit()
        assert host.orders() == ["loaded", "waiting"]


@each_mode
@pytest.mark.parametrize("bound_to", [*BINDS, "Engine"])
def test_listeners_of_the_application_see_every_statement_that_sqlite_runs(
    mode: str, bound_to: str, template: Template, tmp_path: Path
) -> None:
    """Except for BEGIN, COMMIT and ROLLBACK, and statements that wait for the write lock or take it.

    The driver's trace shows a statement again for each step of a trigger.
    """
    with host_database(tmp_path, mode, "Connection", template) as host:
        host.bind.close()
        ran: list[str] = []
        seen: list[str] = []
        event.listen(host.engine.pool, "checkout", lambda driver, *_: driver.set_trace_callback(ran.append))
        event.listen(host.engine, "before_cursor_execute", lambda _c, _cursor, statement, *_: seen.append(statement))
        host.bind = BINDS[bound_to](host.engine) if bound_to in BINDS else host.engine
        _all_operations(host)
        host.transport().publish("new", Event(kind="new"))
        if bound_to in BINDS:
            host.bind.close()
        unseen = _statement_starts(ran)
        for start in _statement_starts(seen):
            assert start in unseen
            unseen.remove(start)
        assert unseen == []


def _statement_starts(statements: list[str]) -> list[str]:
    """Return the statements up to their first value, without consecutive duplicates."""
    locking = ("BEGIN", "COMMIT", "ROLLBACK", "BEGIN IMMEDIATE", TAKE_WRITE_LOCK)
    starts = (
        " ".join(it.split())[:25]
        for it in statements
        if it.strip().rstrip(" ;") not in locking
        and not it.startswith(("PRAGMA busy_timeout", "-- PRAGMA schema_version"))  # the second one is part of a claim
    )
    return [start for start, _ in groupby(starts)]


@pytest.mark.parametrize("level", ["SERIALIZABLE", "READ UNCOMMITTED", "AUTOCOMMIT"])
def test_the_isolation_level_of_the_application_is_kept(level: Any, template: Template, tmp_path: Path) -> None:
    shutil.copyfile(template.path, tmp_path / "host.sqlite")
    with disposed(create_engine(f"sqlite:///{tmp_path / 'host.sqlite'}", isolation_level=level)) as engine:
        before = _engine_state(engine)
        with engine.connect() as connection:
            STORES.localkv(connection).put("level", b"")
            connection.rollback()
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            STORES.localkv(connection).put("level", b"")
        assert STORES.localkv(engine).get("level") == b""
        STORES.localkv(engine).delete("level")
        assert _engine_state(engine) == before
