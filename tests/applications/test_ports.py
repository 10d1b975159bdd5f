"""The applications that were written for dramatiq and Celery, with a worker and with `tasks.drain`."""

import asyncio
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.applications.project import Database
from tests.applications.webhooks import background as dramatiq
from tests.applications.webhooks import hooks
from tests.applications.webhooks import models as hook_models
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow


if HAS_ZOPE := find_spec("transaction") is not None:
    from tests.applications.packages import background as celery
    from tests.applications.packages import models as package_models
    from tests.applications.packages import releases

ASYNC_DRIVERS = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg"}


@pytest.fixture(params=["sqlite", POSTGRESQL])
def engine(request, tmp_path):
    database = Database(request.param, tmp_path / "application.sqlite")
    engine = create_engine(database.url)
    yield engine
    engine.dispose()
    database.drop()


@pytest.fixture
def webhooks(engine):
    hook_models.Base.metadata.create_all(engine)
    url = engine.url.set(drivername=ASYNC_DRIVERS[engine.name])
    hook_models.SessionLocal.configure(bind=create_async_engine(url, poolclass=NullPool))


@pytest.fixture
def web_request(engine):
    if not HAS_ZOPE:
        pytest.skip("needs the extra `applications`")
    package_models.Base.metadata.create_all(engine)
    package_models.SessionLocal.configure(bind=engine)
    with package_models.SessionLocal() as session:
        yield package_models.Request(session)


def rows(engine, query):
    with engine.connect() as connection:
        return connection.execute(text(query)).all()


@pytest.mark.parametrize("name", ["webhooks", "packages"])
def test_a_port_has_at_most_25_lines_in_one_file(name):
    files = {file.name: file.read_text() for file in (Path(__file__).parent / name).glob("[a-z]*.py")}
    assert [file for file, code in files.items() if "qstore" in code] == ["background.py"]
    assert len([line for line in files["background.py"].splitlines() if line]) <= 25


@pytest.mark.parametrize(("answers", "expected"), [([500, 200], (2, "archived")), ([500] * 3, (3, "new"))])
def test_worker_of_webhooks_keeps_the_count_of_failed_calls(engine, webhooks, monkeypatch, answers, expected):
    monkeypatch.setattr(hooks, "post", AsyncMock(side_effect=answers))

    async def run():
        async with dramatiq.sessions() as session:
            await hooks.create_hook("rolled back")
            await session.rollback()
            await hooks.create_hook("kept")
        await dramatiq.tasks.worker(hook_models.SessionLocal).drain()

    asyncio.run(run())
    assert rows(engine, "SELECT calls, state FROM hooks") == [expected]
    assert dramatiq.tasks.sent(engine) == []


def test_drain_of_webhooks_stays_in_the_transaction_of_the_test(engine, webhooks, monkeypatch):
    monkeypatch.setattr(hooks, "post", AsyncMock(side_effect=[500, 200]))

    async def run():
        async with dramatiq.sessions() as session:
            hook = await hooks.create_hook("kept")
            with pytest.raises(ConnectionError):
                await dramatiq.tasks.drain(session)
            assert (hook.calls, hook.state) == (1, "new")
            assert await dramatiq.tasks.drain(session) == 2
            assert (hook.calls, hook.state) == (2, "archived")
            await session.rollback()

    asyncio.run(run())
    assert rows(engine, "SELECT * FROM hooks") == []


@pytest.mark.parametrize(
    ("name", "arguments", "answers"),
    [
        ("hook.deliver_all", [], [200]),
        ("hook.deliver_when_up", [1], [503, 200, 200]),
        ("hook.deliver_once", [1], [200]),
    ],
)
def test_actors_can_enqueue_outside_a_session_retry_and_close(
    engine, webhooks, monkeypatch, caplog, name, arguments, answers
):
    monkeypatch.setattr(hooks, "post", AsyncMock(side_effect=answers))

    async def run():
        async with dramatiq.sessions() as session:
            session.add(hook_models.Hook(id=1, url="kept"))
            dramatiq.enqueue(name, *arguments)
        await dramatiq.tasks.worker(hook_models.SessionLocal).drain()

    asyncio.run(run())
    assert rows(engine, "SELECT calls, state FROM hooks") == [(1, "archived")]
    assert "without a commit" not in caplog.text


@pytest.mark.parametrize(
    ("answers", "expected"), [([ConnectionError, True], (2, "published")), ([ValueError], (1, "uploaded"))]
)
def test_worker_of_packages_keeps_the_count_of_failed_scans(engine, web_request, monkeypatch, answers, expected):
    monkeypatch.setattr(releases, "is_clean", Mock(side_effect=answers))
    web_request.tm.begin()
    releases.upload(web_request, "aborted")
    web_request.tm.abort()
    with web_request.tm:
        releases.upload(web_request, "kept")
    celery.create_worker().drain()
    assert rows(engine, "SELECT scans, state FROM releases") == [expected]
    assert celery.tasks.sent(engine) == []


def test_drain_of_packages_stays_in_the_transaction_of_the_test(engine, web_request, monkeypatch):
    monkeypatch.setattr(releases, "is_clean", Mock(side_effect=[ConnectionError, True]))
    web_request.tm.begin()
    releases.upload(web_request, "kept")
    with pytest.raises(ConnectionError):
        celery.tasks.drain(web_request.db, around=celery.make_request)
    release = web_request.db.get_one(package_models.Release, "kept")
    assert (release.scans, release.state) == (1, "uploaded")
    assert celery.tasks.drain(web_request.db, around=celery.make_request) == 2
    assert (release.scans, release.state) == (2, "published")
    web_request.tm.abort()
    assert rows(engine, "SELECT * FROM releases") == []


@pytest.mark.parametrize(
    ("name", "arguments", "answers", "expected"),
    [
        ("rescan_all", [], [True], (1, "published")),
        ("publish_when_clean", ["kept"], [False, True], (0, "published")),
        ("publish_when_clean", ["kept"], [ConnectionError, True], (0, "uploaded")),
        ("scan_without_connection", ["kept"], [True], (1, "published")),
    ],
)
def test_tasks_of_packages_can_enqueue_outside_a_transaction_retry_and_close(
    engine, web_request, monkeypatch, caplog, name, arguments, answers, expected
):
    monkeypatch.setattr(releases, "is_clean", Mock(side_effect=answers))
    with web_request.tm:
        web_request.db.add(package_models.Release(name="kept"))
        celery.delay(web_request, celery.tasks[name], *arguments)
    celery.create_worker().drain()
    assert rows(engine, "SELECT scans, state FROM releases") == [expected]
    assert celery.tasks.sent(engine) == []
    assert "without a commit" not in caplog.text
