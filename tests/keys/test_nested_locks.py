"""A `with` of a lock refuses to wait for its own caller, and only for that caller."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from qstore import AsyncLocalKvRepository, LocalKvRepository, LockLost, LockTimeout, QstoreError
from qstore.localkv import lock_blocks, locks

KEY = "qstore:lock:report"
NESTED = "'report' is held by an enclosing `with` block"


class WouldWait(Exception):
    """A lock has begun to wait for its owner."""


def refuse_to_wait(_deadline):
    raise WouldWait


@pytest.fixture
def without_waits(monkeypatch):
    monkeypatch.setattr(locks, "waits_for_turn", refuse_to_wait)


pytestmark = pytest.mark.usefixtures("without_waits")


@pytest.fixture
def file_kv(tmp_path):
    with LocalKvRepository.open(tmp_path, durability="normal") as kv:
        yield kv


def enter(lock):
    with lock:
        pass


def test_a_nested_block_is_refused_and_the_outer_block_keeps_its_lock(kv, kv_engine):
    with kv.lock("report") as outer, kv.lock("other"):
        for inner in (outer, kv.lock("report"), LocalKvRepository(kv_engine).lock("report")):
            with pytest.raises(QstoreError, match=NESTED):
                enter(inner)
        assert outer.is_held
    assert not kv.exists(KEY)


def test_a_nested_async_block_is_refused(file_kv, tmp_path):
    async def nest():
        async with AsyncLocalKvRepository.open(tmp_path) as kv, kv.lock("report"):
            with pytest.raises(QstoreError, match=NESTED):
                await kv.lock("report").__aenter__()
            with pytest.raises(QstoreError, match=NESTED):
                enter(file_kv.lock("report"))

    asyncio.run(nest())


def test_one_object_is_refused_also_after_its_key_is_gone(file_kv):
    def nest():
        with file_kv.lock("report") as lock:
            file_kv.delete(KEY)
            enter(file_kv.lock("report"))
            with pytest.raises(QstoreError, match=NESTED):
                enter(lock)

    with pytest.raises(LockLost):
        nest()


def test_a_block_with_wait_times_out(file_kv):
    with file_kv.lock("report"), pytest.raises(LockTimeout):
        enter(file_kv.lock("report", wait=0))


def test_acquire_neither_is_refused_nor_opens_a_block(file_kv):
    lock = file_kv.lock("report")
    with file_kv.lock("report"), pytest.raises(WouldWait):
        lock.acquire()
    lock.acquire()
    with pytest.raises(WouldWait):
        enter(file_kv.lock("report"))
    lock.release()


def test_the_same_name_in_another_store_is_taken(file_kv, tmp_path):
    with LocalKvRepository.open(tmp_path / "other.sqlite") as other, file_kv.lock("report"):
        enter(other.lock("report"))


def test_another_thread_waits_although_it_has_a_copy_of_the_context(file_kv):
    with ThreadPoolExecutor(1) as pool, file_kv.lock("report"), pytest.raises(WouldWait):
        pool.submit(copy_context().run, enter, file_kv.lock("report")).result()


def test_another_request_in_the_same_thread_waits(file_kv):
    first = file_kv.lock("report")
    copy_context().run(first.__enter__)  # as FastAPI enters a dependency
    with pytest.raises(WouldWait):
        copy_context().run(enter, file_kv.lock("report"))
    copy_context().run(first.__exit__, None)


def test_a_child_task_waits(tmp_path):
    async def start_child():
        async with AsyncLocalKvRepository.open(tmp_path) as kv, kv.lock("report"):
            await asyncio.create_task(kv.lock("report").__aenter__())

    with pytest.raises(WouldWait):
        asyncio.run(start_child())


def test_a_forked_child_is_in_no_block_of_its_parent(file_kv, monkeypatch):
    with file_kv.lock("report"), monkeypatch.context() as patch:
        patch.setattr(os, "getpid", os.getppid)  # a child has the thread and the context of its parent
        assert lock_blocks.enclosing_tokens("report") == []


def test_a_context_forgets_its_closed_blocks(file_kv):
    for _ in range(3):
        enter(file_kv.lock("report"))
    assert lock_blocks.enclosing_tokens("report") == []
    assert len(lock_blocks._blocks.get()) == 1
