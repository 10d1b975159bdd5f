"""The guards that keep a changed private name from breaking the application's own connections, and other quirks."""

import asyncio
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import create_engine, text

from qstore import BackendUnsupported
from qstore.backends.mysql import lost_connections
from qstore.compat import drivers
from qstore.compat.sqlalchemy import isolation_levels
from qstore.compat.sqlalchemy.greenlets import await_only, frame_in_greenlet, greenlet_spawn
from tests.support import mysql


def test_if_the_pools_have_changed_the_guard_is_refused_before_it_changes_a_dialect(monkeypatch):
    engine = create_engine("sqlite://")
    monkeypatch.setattr(isolation_levels, "_check_pool_entries", isolation_levels._check_pool_entries.__wrapped__)
    monkeypatch.setattr(sqlalchemy.pool.base._ConnectionRecord, "_checkin_failed", lambda self, error: None)
    with pytest.raises(BackendUnsupported, match="whose pools have changed"):
        isolation_levels.guard_level_changes(engine.dialect)
    assert "_set_connection_characteristics" not in vars(engine.dialect)


@pytest.mark.mysql
@pytest.mark.slow
@pytest.mark.parametrize("has_name", [True, False])
def test_the_timeout_of_a_login_does_not_limit_the_queries_of_the_application(monkeypatch, has_name):
    assert drivers.can_end_read_timeout()
    if not has_name:
        monkeypatch.setattr(lost_connections, "can_end_read_timeout", lambda: False)
        monkeypatch.setattr(lost_connections, "end_read_timeout", lambda connection: None)
    engine = create_engine(mysql.with_driver(mysql.server(), "pymysql"), connect_args={"connect_timeout": 0.3})
    lost_connections.prepare_for_worker(engine)
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT sleep(0.4)")) == 0
    engine.dispose()


def test_the_frame_of_sync_code_is_found_behind_greenlet_spawn():
    coroutine: Any = greenlet_spawn(lambda: await_only(asyncio.sleep(0)))
    coroutine.send(None)
    frame = frame_in_greenlet(coroutine.cr_frame)
    with pytest.raises(StopIteration):
        coroutine.send(None)
    assert frame is not None
