"""Importing qstore, or opening an up-to-date store, loads only the modules that it needs and has no side effects."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.migration.opening import REPOSITORIES, open_store

FORBIDDEN = {
    *("alembic", "mako", "asyncio", "aiosqlite", "psycopg", "psycopg2", "asyncpg", "turso", "pyturso"),
    "sqlalchemy.dialects.postgresql",
    *("pandas", "polars", "pyarrow", "numpy", "matplotlib", "typer", "click", "rich", "pytest", "hypothesis"),
}

LOADED = f"import sys; print(*sorted({FORBIDDEN!r} & set(sys.modules)))"


def printed(script: str, cwd: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", script], cwd=cwd, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout.strip()


def test_import_loads_no_migrations_no_driver_and_no_optional_dependency(tmp_path: Path) -> None:
    found = printed(f"import qstore, qstore.models; {LOADED}", tmp_path).split()
    by_sqlalchemy = printed(f"import sqlalchemy.orm, pydantic; {LOADED}", tmp_path).split()
    assert set(found) <= set(by_sqlalchemy)
    assert not set(found) - {"asyncio"}


def test_import_loads_nothing_for_notebooks_or_the_dashboard(tmp_path: Path) -> None:
    loaded = printed("import sys, qstore; qstore.Tasks, dir(qstore); print(*sys.modules)", tmp_path).split()
    assert "qstore.tasks" in loaded
    assert not {"qstore.explore", "qstore.dashboard", "qstore.discovery", "jinja2", "werkzeug"} & set(loaded)


def test_names_that_are_loaded_later_behave_like_the_others(tmp_path: Path) -> None:
    script = """
import qstore
assert {*qstore.__all__, "explore"} <= set(dir(qstore))
assert not hasattr(qstore, "open_veiw")
view = qstore.explore.View
from qstore import *
assert set(qstore.__all__) <= set(globals())
print(View is view, doctor.__name__)"""
    assert printed(script, tmp_path) == "True doctor"


def test_command_line_loads_migrations_only_when_they_are_needed(tmp_path: Path) -> None:
    assert "alembic" not in printed(f"import qstore.cli; {LOADED}", tmp_path).split()


def test_check_of_loaded_modules_can_fail(tmp_path: Path) -> None:
    assert "alembic" in printed(f"import qstore.migrate.runner; {LOADED}", tmp_path).split()


def test_opening_and_using_an_up_to_date_store_does_not_load_alembic(tmp_path: Path) -> None:
    script = "import qstore\n"
    for store, use in {"transport": "claim('w', 1)", "localkv": "put('k', b'v')", "localqueue": "send('m')"}.items():
        path = tmp_path / f"{store}.sqlite"
        open_store(path, store).close()
        for create in (True, False):
            script += f"""
with qstore.{REPOSITORIES[store].__name__}.open("sqlite:///{path}", create={create}) as repository:
    repository.{use}
"""
    assert set(printed(script + LOADED, tmp_path).split()) <= {"asyncio"}


def test_upgrade_of_an_up_to_date_store_does_not_load_alembic(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    open_store(path, "transport").close()
    script = f"""
import sqlalchemy, qstore
engine = sqlalchemy.create_engine("sqlite:///{path}")
qstore.migrate.upgrade(engine)
engine.dispose()
{LOADED}"""
    assert "alembic" not in printed(script, tmp_path).split()


WATCH = """
import atexit, logging, signal, sys, threading, warnings
import pydantic, sqlite3, sqlalchemy.orm, typing_extensions
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.pool import Pool

def listeners(target):
    slots = [getattr(target.dispatch, name) for name in target.dispatch._event_names]
    return [sum(map(len, slot._clslevel.values())) for slot in slots]

def handlers(logger):
    return [each for each in logger.handlers if not isinstance(each, logging.NullHandler)]  # Alembic has one

def state():
    engine_of_host = hosts()  # the first engine of a process sets SQLAlchemy's logger
    loggers = [each for each in logging.root.manager.loggerDict.values() if isinstance(each, logging.Logger)]
    return {
        "engine": listeners(Engine),
        "pool": listeners(Pool),
        "session": listeners(sqlalchemy.orm.Session),
        "threads": threading.enumerate(),
        "root": (list(logging.root.handlers), logging.root.level),
        "loggers": [each.name for each in loggers if handlers(each) or each.level or each.disabled],
        "atexit": atexit._ncallbacks(),
        "hooks": (sys.excepthook, threading.excepthook, logging.getLoggerClass()),
        "signals": [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)],
        "filters": list(warnings.filters),
        "sqlite3": (len(sqlite3.adapters), len(sqlite3.converters)),
        "a host's engine": engine_of_host,
    }

def hosts():
    engine = create_engine("sqlite:///host.db")
    pragmas = ("journal_mode", "synchronous", "foreign_keys", "busy_timeout")
    with engine.connect() as connection:
        values = [connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in pragmas]
        found = (values, connection.get_isolation_level(), type(engine.pool), engine._has_events)
    engine.dispose()
    return found

before = state()
"""
CHANGED = """
after = state()
print(*[name for name in before if before[name] != after[name]])
"""


def test_import_registers_no_listener_handler_thread_or_hook(tmp_path: Path) -> None:
    assert printed(f"{WATCH}\nimport qstore, qstore.models, qstore.migrate\n{CHANGED}", tmp_path) == ""


def test_open_engine_of_qstore_changes_nothing_for_other_engines(tmp_path: Path) -> None:
    script = """
import qstore
with qstore.LocalKvRepository.open("data") as kv:
    kv.put("k", b"v")
    after = state()
    print(*[name for name in before if before[name] != after[name]])
"""
    assert printed(WATCH + script, tmp_path) in ("", "atexit")  # weakref.finalize registers a function once


def test_watch_detects_side_effects(tmp_path: Path) -> None:
    effects = {
        "event.listen(Pool, 'checkout', lambda *_: None)": "pool",
        "logging.basicConfig()": "root",
        "logging.getLogger('x').disabled = True": "loggers",
        "threading.Thread(target=threading.Event().wait, args=(1,)).start()": "threads",
        "event.listen(Engine, 'begin', lambda *_: None)": "engine a host's engine",
        "event.listen(Engine, 'connect', lambda c, _: c.execute('PRAGMA foreign_keys = ON'))": "pool a host's engine",
    }
    script = "".join(f"\n{effect}\n{CHANGED}\nbefore = after\n" for effect in effects)
    assert printed(WATCH + script, tmp_path).splitlines() == list(effects.values())


def test_import_opens_and_writes_no_file(tmp_path: Path) -> None:
    script = """
import sys, sqlalchemy.orm, pydantic, sqlite3
opened = []
def hook(name, arguments):
    if name in ("sqlite3.connect", "socket.connect", "os.mkdir", "os.remove", "os.rename", "subprocess.Popen"):
        opened.append((name, arguments))
    elif name == "open" and isinstance(arguments[1], str) and set(arguments[1]) & set("wax+"):
        opened.append((name, arguments))
sys.dont_write_bytecode = True
sys.addaudithook(hook)
import qstore, qstore.models
print(opened or "")
"""
    assert printed(script, tmp_path) == ""
    assert list(tmp_path.iterdir()) == []
