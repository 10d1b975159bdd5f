"""`lock` of the localkv, sync and async."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.exc import DBAPIError

from qstore import (
    AsyncLocalKvRepository,
    InvalidInput,
    LocalKvRepository,
    LockLost,
    LockTimeout,
    QstoreError,
    StoreBusy,
)
from qstore.localkv.lock_state import Hold
from tests.contract.formats import each_format
from tests.support.conditions import wait_until

KEY = "qstore:lock:report"


@pytest.fixture
def kv(shared_backend):
    return shared_backend.localkv()


@pytest.fixture
def quick_renewals(monkeypatch):
    """A short `ttl` would end on a busy machine."""
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.01)


@each_format
def test_a_lock_has_one_owner_whom_its_key_names(kv):
    kv.put("report", b"the protected value")
    with kv.lock("report") as lock, kv.lock("other", wait=0):
        assert lock.is_held
        assert json.loads(kv.get(KEY))["pid"] == os.getpid()
        assert kv.lock("report", wait=0).acquire() is False
        with pytest.raises(LockTimeout, match="'report'") as raised, kv.lock("report", wait=0.02):
            pytest.fail("the block has run")
    assert isinstance(raised.value, TimeoutError)
    assert not lock.is_held
    assert list(kv.iter_prefix("")) == [("report", b"the protected value")]
    with pytest.raises(QstoreError, match="released already"):
        lock.release()


@each_format
@pytest.mark.usefixtures("quick_renewals")
def test_a_lock_is_renewed_until_a_renewal_finds_another_owner(kv):
    lock = kv.lock("report", ttl=3600)
    assert lock.acquire()
    first_expiry = kv.get_entry(KEY).expires_at
    wait_until(lambda: kv.get_entry(KEY).expires_at > first_expiry)
    assert lock.is_held
    kv.put(KEY, b"another owner")
    wait_until(lambda: not lock.is_held)
    with pytest.raises(LockLost):
        lock.release()
    assert kv.get(KEY) == b"another owner"


@pytest.mark.slow
@pytest.mark.timing
def test_a_lock_outlasts_its_ttl(kv):
    with kv.lock("report", ttl=1.5):
        assert not kv.lock("report", wait=2).acquire()


def test_the_release_reports_a_broken_lock_unless_the_block_has_failed(kv):
    with pytest.raises(LockLost, match="'report'"), kv.lock("report"):
        kv.delete(KEY)
    with pytest.raises(ZeroDivisionError), kv.lock("report"):
        _ = kv.delete(KEY) / 0


def test_users_of_one_object_exclude_each_other_also_after_a_loss(kv):
    lock = kv.lock("report", wait=0)
    assert lock.acquire()
    kv.delete(KEY)
    assert not lock.acquire()
    with pytest.raises(LockLost):
        lock.release()
    with lock:
        assert lock.is_held


def test_threads_that_share_a_lock_lose_no_change(kv):
    lock, count = kv.lock("report"), [0]

    def add(_):
        with lock:
            before = count[0]
            time.sleep(0.002)
            count[0] = before + 1

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(12)))
    assert count == [12]


@pytest.mark.slow
@pytest.mark.timing
def test_a_lock_whose_renewals_fail_is_lost_from_their_error(kv, monkeypatch):
    def fail(*_):
        raise StoreBusy("no answer")

    monkeypatch.setattr(LocalKvRepository, "_renew", fail)
    monkeypatch.setattr(AsyncLocalKvRepository, "_renew", fail)
    lock = kv.lock("report", ttl=1)
    assert lock.acquire()
    wait_until(lambda: not lock.is_held)
    with pytest.raises(LockLost) as raised:
        lock.release()
    assert str(raised.value.__cause__) == "no answer"


def test_a_blocked_release_advises_a_separate_file(kv, monkeypatch, caplog):
    def fail(*_):
        raise StoreBusy("call repository.within(session)")

    with kv.lock("report"):
        monkeypatch.setattr(LocalKvRepository, "_key", fail)
    assert "give locks a file of their own" in caplog.text
    assert "within(session)" not in caplog.text


def test_a_release_without_a_connection_names_that_cause(kv, monkeypatch, caplog):
    def fail(*_):
        raise StoreBusy("cannot connect") from DBAPIError(None, None, OSError(), connection_invalidated=True)

    with kv.lock("report"):
        monkeypatch.setattr(LocalKvRepository, "_key", fail)
    assert "expires within 30 s: cannot connect" in caplog.text


def test_a_release_that_cannot_be_written_only_warns(kv, shared_backend, caplog):
    with kv.lock("report"):
        shared_backend.refuse("localkv", "BEFORE DELETE ON {kv}")
    assert "'report' cannot be released, and expires within 30 s" in caplog.text
    assert kv.get_entry(KEY).expires_at is not None


def test_bad_arguments_and_transactions_are_refused(checking_backend):
    for field, value in [("name", ""), ("name", "x" * 501), ("ttl", 0), ("ttl", None), ("wait", -1)]:
        with pytest.raises(InvalidInput) as raised:
            checking_backend.localkv().lock(**{"name": "report", field: value})
        assert raised.value.field == ("bind" if checking_backend.joins else field)
