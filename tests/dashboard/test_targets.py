"""The databases that the dashboard can show, and its runs of `doctor`."""

import asyncio
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from qstore import InvalidType, LocalQueueRepository, migrate, mount
from qstore.dashboard import checkup, pages
from qstore.dashboard.request_context import RequestContext
from tests.support.dashboard_calls import SAME_ORIGIN, add, call, call_asgi, contents, counted, text_of
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


@pytest.fixture
def visits(monkeypatch: pytest.MonkeyPatch) -> list[RequestContext]:
    """What the overview has got."""
    seen, overview = [], pages.PAGES[""]

    def recording(visit: RequestContext) -> str:
        seen.append(visit)
        return overview(visit)

    monkeypatch.setitem(pages.PAGES, "", recording)
    return seen


def test_stores_and_queues_appear_when_they_are_created(create: Any, tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    app = create()
    assert set(threading.enumerate()) <= threads
    response = call(app, "/")
    assert (response.status_code, "No store was found" in text_of(response)) == (503, True)
    assert list(tmp_path.iterdir()) == []
    for name in ("invoices", "exports"):
        LocalQueueRepository.open(tmp_path, name=name).close()
        assert f"queue?name={name}" in text_of(call(app, "/"))


def test_a_queue_appears_after_the_migration_that_adds_it(empty_engine: Engine, create: Any) -> None:
    apps = create(empty_engine), create(empty_engine.url)
    assert [call(app, "/").status_code for app in apps] == [503, 503]
    for name in ("invoices", "exports"):
        migrate.upgrade(empty_engine, naming=mount(MetaData(), queues=[name]).naming)
        assert [f"queue?name={name}" in text_of(call(app, "/")) for app in apps] == [True, True]


@pytest.mark.postgresql
def test_the_dashboard_recovers_after_an_outage_and_shows_no_password(engine: Engine, create: Any) -> None:
    url = engine.url if engine.url.password else engine.url.set(password="secret-word")
    own, is_down = create_engine(url), True

    @event.listens_for(own, "do_connect")
    def refuse(*_: object) -> None:
        if is_down:
            raise OperationalError(None, None, ConnectionRefusedError("refused"))

    app = create(sessionmaker(own))
    down = call(app, "/")
    is_down = False
    up = call(app, "/")
    app.close()
    own.dispose()
    assert (down.status_code, up.status_code) == (503, 200)
    assert "Check that the database is running" in text_of(down)
    assert f":{url.password}@" not in text_of(down) + text_of(up)


@pytest.mark.parametrize(
    "driver",
    [
        "sqlite+aiosqlite",
        *(on_postgresql(f"postgresql+{each}") for each in ("asyncpg", "psycopg")),
    ],
)
def test_an_async_engine_is_used_outside_of_the_applications_loop(
    create: Any, tmp_path: Path, visits: list[RequestContext], driver: str
) -> None:
    async def browse(sync: Engine) -> None:
        engine, threads = create_async_engine(sync.url.set(drivername=driver)), set()
        app = create(async_sessionmaker(engine), kind="asgi")
        async with engine.connect() as connection:
            await connection.execute(text("SELECT 1"))
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *_: threads.add(threading.current_thread()))
        answers = await asyncio.gather(*(call_asgi(app, url) for url in ("/", "/dead-letters", "/workers")))
        await asyncio.to_thread(app.close)
        answers.append(await call_asgi(app, "/"))
        assert [each.status_code for each in answers] == [200] * 4
        for form in (f"action=redrive&calls={counted('mail', dead=range(10))}", "action=pause&note=incident"):
            assert (await call_asgi(app, f"/act?queue=mail&{form}", SAME_ORIGIN, method="POST")).status_code == 303
        assert threads
        assert threading.current_thread() not in threads
        async with engine.connect() as connection:
            assert await connection.scalar(text("SELECT 1")) == 1
        await engine.dispose()

    with empty_database(driver.partition("+")[0], tmp_path / "shop.sqlite") as sync:
        stores = mount(MetaData(), queues=["mail"])
        migrate.upgrade(sync, naming=stores.naming)
        dead = add(stores.localqueue(sync, name="mail"), dead="timeout")
        asyncio.run(browse(sync))
        assert contents(sync, "mail") == {"messages": {dead: "ready"}, "dead": [], "pauses": ["incident"]}
    assert visits[-1].checkup is not None
    kinds = [each.kind for each in visits[-1].checkup.findings]
    assert "dead letters" in kinds
    assert "cannot be read" not in kinds


def test_a_session_and_a_database_in_memory_are_refused(create: Any) -> None:
    with pytest.raises(InvalidType, match="target: expected an engine or a sessionmaker"):
        create(Session())
    assert "in memory" in text_of(call(create(create_engine("sqlite://")), "/"))


@pytest.mark.usefixtures("queue")
def test_doctor_runs_in_the_background_once_a_minute_and_its_failure_is_a_finding(
    create: Any, visits: list[RequestContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end, runs, now = threading.Event(), [], 0.0

    def doctor(*_: object, **__: object) -> None:
        runs.append(now)
        may_end.wait(60)
        raise RuntimeError("broken")

    monkeypatch.setattr(checkup, "examine", doctor)
    monkeypatch.setattr(checkup, "time", SimpleNamespace(monotonic=lambda: now))
    app = create()
    call(app, "/")
    call(app, "/")
    may_end.set()
    app.close()
    for now in (59.0, 60.0):  # noqa: B007  the clock reads it
        call(app, "/")
        app.close()
    assert runs == [0, 60]
    assert [visit.checkup and visit.checkup.age for visit in visits] == [None, None, 59, 60]
    assert visits[-1].checkup is not None
    assert "broken" in visits[-1].checkup.findings[0].sentence


def test_qstore_needs_no_web_library_and_the_dashboard_names_its_extra() -> None:
    program = """if True:
        import sys
        sys.modules.update(dict.fromkeys(["werkzeug", "starlette", "jinja2", "uvicorn"]))
        import qstore.cli.commands
        assert "qstore.dashboard" not in sys.modules
        from qstore import dashboard
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1].endswith("pip install 'qstore[web]'")


@pytest.mark.parametrize("target", ["data", "data/localqueue.sqlite", "sqlite:///data/localqueue.sqlite"])
def test_a_relative_path_is_fixed_when_the_dashboard_is_created(
    create: Any, target: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    app = create(target)
    LocalQueueRepository.open(tmp_path / "data").close()
    monkeypatch.chdir(tmp_path / "data")
    assert call(app, "/").status_code == 200
