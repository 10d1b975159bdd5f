"""Repositories and locks work while the server accepts no further connection, if another pool has an idle one."""

from contextlib import closing, contextmanager
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest
from sqlalchemy import QueuePool, create_engine, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalKvRepository, LocalKvRepository, LockLost
from qstore.backends.database import mounted_pools
from qstore.localkv.lock_state import Hold
from tests.support import mysql, postgres
from tests.support.awaiting import EventLoop
from tests.support.conditions import wait_until
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, on_mysql, on_postgresql
from tests.support.situations import disposed

KEY = "qstore:lock:report"

each_driver = pytest.mark.parametrize(
    ("kv_url", "driver"),
    [
        on_postgresql(pytest.param("postgresql", "psycopg")),
        on_postgresql(pytest.param("postgresql", "asyncpg")),
        exhaustive(on_postgresql(pytest.param("postgresql", "psycopg2"))),
        exhaustive(on_postgresql(pytest.param("postgresql", "psycopg_async"))),
        on_mysql(pytest.param("mysql", "pymysql")),
        on_mysql(pytest.param("mysql", "asyncmy")),
        exhaustive(on_mysql(pytest.param("mysql", "aiomysql"))),
    ],
    indirect=["kv_url"],
)

pytestmark = pytest.mark.slow


@contextmanager
def account_with_one_connection(url, driver):
    name = f"limited_{uuid4().hex[:16]}"
    if url.get_backend_name() == "mysql":
        mysql.rows(url, f"CREATE USER {name} WITH MAX_USER_CONNECTIONS 1")
        mysql.rows(url, f"GRANT ALL ON {url.database}.* TO {name}")
        yield mysql.with_driver(url.set(username=name, password=""), driver)
        mysql.rows(url, f"DROP USER {name}")
        return
    with postgres.connect(url) as admin:
        admin.execute(
            f"CREATE ROLE {name} LOGIN CONNECTION LIMIT 1 IN ROLE pg_read_all_data, pg_write_all_data".encode()
        )
        yield url.set(username=name, drivername=f"postgresql+{driver}")
        admin.execute(f"DROP ROLE {name}".encode())


@pytest.fixture
def application(kv_url, driver, monkeypatch):
    """An application whose pool has the only connection that the server allows. Its functions need no `await`."""
    monkeypatch.setattr(mounted_pools, "LONGEST_REFUSAL", 3600)
    pool = {"pool_size": 1, "max_overflow": 0}
    with account_with_one_connection(make_url(kv_url), driver) as url:
        if not url.get_dialect().is_async:
            with disposed(create_engine(url, **pool)) as engine:
                engine.connect().close()
                yield SimpleNamespace(kv=LocalKvRepository(engine), request=engine.connect)
            return
        async_engine = create_async_engine(url, **pool)
        with closing(EventLoop()) as loop:
            kv = loop.sync(AsyncLocalKvRepository(async_engine))
            with loop.sync(async_engine.connect()):
                pass
            yield SimpleNamespace(kv=kv, request=lambda: loop.sync(async_engine.connect()))
            loop.run(async_engine.dispose())


@each_driver
def test_a_repository_uses_the_idle_connection_of_the_application(application, kv):
    for count in (1, 2):
        assert application.kv.increment("count") == count
    assert kv.get("count") == b"2"


@each_driver
def test_a_lock_is_free_after_its_block(application, kv, caplog):
    with application.kv.lock("report"):
        pass
    assert not kv.exists(KEY)
    assert "cannot be released" not in caplog.text


@each_driver
def test_a_lock_is_renewed(application, monkeypatch):
    note_renewal = Mock()
    monkeypatch.setattr(Hold, "note_renewal", note_renewal)
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 600 if note_renewal.called else 0.02)
    with application.kv.lock("report", ttl=600):
        wait_until(lambda: note_renewal.called)
    assert note_renewal.call_args.kwargs["has_token"]


@each_driver
def test_the_owner_learns_that_its_lock_was_broken(application, kv):
    with pytest.raises(LockLost), application.kv.lock("report"):
        kv.delete(KEY)


@each_driver
def test_a_release_does_not_wait_for_a_busy_pool_of_the_application(application, caplog):
    lock = application.kv.lock("report")
    assert lock.acquire()
    with application.request():
        lock.release()
    assert "cannot be released" in caplog.text
    assert "an open transaction" not in caplog.text
    assert "QueuePool limit" not in caplog.text


@each_driver
def test_a_release_leaves_the_pool_of_the_application_alone_if_the_server_is_silent(application, kv, monkeypatch):
    with application.kv.lock("report"):
        monkeypatch.setattr(mounted_pools, "LONGEST_REFUSAL", 0)
    assert kv.exists(KEY)


@pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)
def test_a_release_uses_the_idle_connection_of_the_repositories(kv_url, kv, monkeypatch):
    monkeypatch.setattr(mounted_pools, "LONGEST_REFUSAL", 3600)
    url = make_url(kv_url)
    with account_with_one_connection(url, url.get_driver_name()) as limited, disposed(create_engine(limited)) as engine:
        with LocalKvRepository(engine).lock("report"):
            pass
        assert isinstance(engine.pool, QueuePool)
        assert engine.pool.checkedin() == 0
    assert not kv.exists(KEY)
