"""What happens to a cache's entry while `get_or_compute` computes its value, sync and async."""

import asyncio
from unittest import mock

import pytest
from sqlalchemy import make_url

from qstore import AsyncLocalKvRepository, InvalidInput, LocalKvRepository, StoreBusy, TypedCache
from tests.support.conditions import PATIENCE
from tests.support.databases import async_url

pytestmark = pytest.mark.slow

only_sqlite = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)

MIB = 2**20


@pytest.fixture
def roles(kv):
    return kv.cache("roles", str, ttl=60)


@pytest.fixture(params=["sync", "async"])
def get_or_compute(request, kv, kv_url):
    async def run_async(compute, value_type, wait):
        async def compute_async():
            return compute()

        async with AsyncLocalKvRepository.open(async_url(make_url(kv_url))) as localkv:
            cache = localkv.cache("roles", value_type, ttl=60, max_size=MIB)
            return await cache.get_or_compute("ada", compute_async, wait=wait)

    def run(compute, value_type=str, wait=None):
        if request.param == "async":
            return asyncio.run(run_async(compute, value_type, wait))
        return kv.cache("roles", value_type, ttl=60, max_size=MIB).get_or_compute("ada", compute, wait=wait)

    return run


def admin_after(action):
    """Return a computation during which another request acts."""

    def compute():
        action()
        return "admin"

    return compute


def fail():
    raise ZeroDivisionError


@pytest.mark.parametrize("wait", [None, PATIENCE])
def test_a_delete_during_the_computation_wins(get_or_compute, roles, wait):
    assert get_or_compute(admin_after(lambda: roles.delete("ada")), wait=wait) == "admin"
    assert roles.get("ada") is None


def test_a_clear_during_the_computation_wins(get_or_compute, roles):
    get_or_compute(admin_after(roles.clear))
    assert roles.get("ada") is None


def test_a_put_during_the_computation_wins(get_or_compute, roles):
    assert get_or_compute(admin_after(lambda: roles.put("ada", "guest"))) == "guest"
    assert roles.get("ada") == "guest"


@only_sqlite
def test_a_put_wins_over_a_value_that_is_too_large(get_or_compute, roles):
    def compute():
        roles.put("ada", "guest")
        return "x" * MIB

    get_or_compute(compute)
    assert roles.get("ada") == "guest"


def test_a_value_of_another_type_is_replaced_unless_it_is_deleted_meanwhile(get_or_compute, kv, roles):
    kv.cache("roles", int, ttl=60).put("ada", 1)
    get_or_compute(admin_after(lambda: roles.delete("ada")))
    assert roles.get("ada") is None
    kv.cache("roles", int, ttl=60).put("ada", 1)
    get_or_compute(lambda: "guest")
    assert roles.get("ada") == "guest"


@only_sqlite
def test_a_computation_from_before_a_delete_does_not_use_a_later_reservation(kv_url, roles):
    async def overlap():
        first_may_end, second_may_end = asyncio.Event(), asyncio.Event()
        started = asyncio.Queue[None]()

        async def read(role, may_end):
            started.put_nowait(None)
            await may_end.wait()
            return role

        async with AsyncLocalKvRepository.open(kv_url) as localkv:
            cache = localkv.cache("roles", str, ttl=60)
            first = asyncio.create_task(cache.get_or_compute("ada", lambda: read("admin", first_may_end)))
            await started.get()
            await cache.delete("ada")
            second = asyncio.create_task(cache.get_or_compute("ada", lambda: read("guest", second_may_end)))
            await started.get()
            first_may_end.set()
            await first
            second_may_end.set()
            await second

    asyncio.run(overlap())
    assert roles.get("ada") == "guest"


def test_of_two_computations_both_return_the_first_result(get_or_compute, roles):
    assert get_or_compute(admin_after(lambda: roles.get_or_compute("ada", lambda: "guest"))) == "guest"


@only_sqlite
def test_the_failure_of_a_later_computation_does_not_cost_the_first_its_entry(get_or_compute, roles):
    def fail_too():
        with pytest.raises(ZeroDivisionError):
            roles.get_or_compute("ada", fail)

    get_or_compute(admin_after(fail_too))
    assert roles.get("ada") == "admin"


@only_sqlite
def test_a_value_that_arrives_right_after_the_miss_is_not_computed(roles):
    roles.put("ada", "guest")
    with mock.patch.object(TypedCache, "get", lambda _cache, _key, default: default):
        assert roles.get_or_compute("ada", fail) == "guest"


@pytest.mark.parametrize(("compute", "error"), [(fail, ZeroDivisionError), (lambda: 17, InvalidInput)])
def test_a_failed_computation_leaves_nothing_behind(get_or_compute, kv, compute, error):
    with pytest.raises(error):
        get_or_compute(compute)
    assert list(kv.iter_prefix("")) == []


@only_sqlite
def test_a_value_that_is_too_large_leaves_nothing_behind(get_or_compute, kv):
    get_or_compute(lambda: "x" * MIB)
    assert list(kv.iter_prefix("")) == []


@only_sqlite
def test_a_cancelled_computation_leaves_nothing_behind(kv, kv_url):
    async def cancel():
        async def compute():
            call.cancel()
            await asyncio.Event().wait()
            return "admin"

        async with AsyncLocalKvRepository.open(kv_url) as localkv:
            call = asyncio.create_task(localkv.cache("roles", str, ttl=60).get_or_compute("ada", compute))
            await asyncio.wait([call])

    asyncio.run(cancel())
    assert list(kv.iter_prefix("")) == []


@only_sqlite
def test_a_reservation_that_stays_hides_no_error_and_holds_back_no_value(roles):
    busy_delete = mock.patch.object(LocalKvRepository, "delete", side_effect=StoreBusy("locked"))
    with busy_delete, pytest.raises(ZeroDivisionError):
        roles.get_or_compute("ada", fail)
    assert roles.get("ada") is None
    roles.get_or_compute("ada", lambda: "guest")
    assert roles.get("ada") == "guest"


@only_sqlite
def test_a_store_that_becomes_busy_does_not_cost_the_computed_value(get_or_compute, monkeypatch, caplog):
    def become_busy():
        monkeypatch.setattr(LocalKvRepository, "put", mock.Mock(side_effect=StoreBusy("locked")))
        monkeypatch.setattr(AsyncLocalKvRepository, "put", mock.AsyncMock(side_effect=StoreBusy("locked")))

    assert get_or_compute(admin_after(become_busy)) == "admin"
    assert "cannot store" in caplog.text


@only_sqlite
def test_a_miss_returns_what_a_hit_returns(get_or_compute):
    prices = [1, 2]
    missed = get_or_compute(lambda: prices, list[float])
    hit = get_or_compute(fail, list[float])
    assert repr(missed) == repr(hit)
    assert missed is not prices


def test_a_computed_value_does_not_inherit_the_expiry_of_its_reservation(kv):
    kv.cache("roles", str, ttl=None, max_size=MIB).get_or_compute("ada", lambda: "guest")
    [(key, _)] = kv.iter_prefix("")
    assert kv.get_entry(key).expires_at is None
