"""The callers of a back end get its connections in their order of arrival."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from sqlalchemy import QueuePool

from qstore import StoreBusy
from qstore.backends.database.pool_line import PoolLine
from qstore.contrib import shared_stores
from qstore.contrib.keyspace import Keyspace
from tests.support.conditions import PATIENCE, wait_until
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.processes import children
from tests.support.systems import only_unix

on_servers = pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)


@on_servers
def test_a_caller_that_returns_a_connection_does_not_overtake_those_that_wait(kv_url, waiting_for_pool):
    keys = Keyspace(prefix="cache:", url=kv_url, pool_size=1)
    calls = []
    with ThreadPoolExecutor(3) as threads:

        def let_others_wait(_):
            for _ in range(3):
                calls.append(threads.submit(keys.kv.increment, "hits"))
                wait_until(lambda: len(waiting_for_pool) == len(calls))

        keys.kv._database.read(let_others_wait)
        assert keys.kv.increment("hits") == 4
        assert [call.result(PATIENCE) for call in calls] == [1, 2, 3]


@on_servers
def test_a_caller_waits_no_longer_than_the_timeout_of_the_pool(kv_url, monkeypatch):
    monkeypatch.setattr(shared_stores, "_on_servers", {})
    monkeypatch.setattr(QueuePool, "timeout", lambda _: 0)
    keys = Keyspace(prefix="cache:", url=kv_url, pool_size=1)
    with pytest.raises(StoreBusy, match="were in use for 0 s"):
        keys.kv._database.read(lambda _: keys.kv.get("key"))
    assert keys.kv.get("key") is None


def test_interrupted_callers_leave_the_line(monkeypatch):
    line = PoolLine(QueuePool(Mock(), pool_size=1, timeout=0))
    with monkeypatch.context() as patch:
        patch.setattr(line, "_wait", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt), line.turn(), line.turn():
            pass
    with line.turn():
        pass


def fork_during_a_turn(*_):
    line = PoolLine(QueuePool(Mock(), pool_size=1, timeout=0))
    with line.turn():
        child = os.fork()
        if child == 0:
            try:
                with line.turn():
                    os._exit(0)
            finally:
                os._exit(1)
        return os.waitpid(child, 0)[1]


@pytest.mark.slow
@only_unix("fork")
def test_a_forked_child_does_not_wait_for_the_operations_of_its_parent():
    with children((fork_during_a_turn,)) as [parent]:
        assert parent.result() == 0
