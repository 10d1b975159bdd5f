"""Locks whose owners are killed, frozen, forked, cancelled, or out of connections."""

import asyncio
import os
import signal
import threading
import time
from contextlib import ExitStack, suppress
from itertools import count, pairwise

import pytest
from sqlalchemy import event

from qstore import AsyncLocalKvRepository, LocalKvRepository, LockLost, StoreBusy
from qstore.localkv import renewal_threads
from qstore.localkv.lock_state import Hold
from tests.support.cli_runner import run
from tests.support.conditions import wait_until
from tests.support.processes import Child, children
from tests.support.systems import only_unix

KEY = "qstore:lock:report"
TTL = 0.5
SECTIONS = 1000


def run_sections(ready, url, journal):
    """Note each section. In some of them, this process kills or freezes itself."""
    with LocalKvRepository.open(url, durability="normal") as kv, journal.open("a", buffering=1) as notes:
        for own_number in count():
            section = f"{os.getpid()}:{own_number}"
            try:
                with suppress(StoreBusy), kv.lock("report", ttl=TTL):
                    notes.write(f"begin {section}\n")
                    number = journal.read_text().count("begin")
                    if number % 300 == 100:
                        notes.write(f"killed {section}\n")
                        os.kill(os.getpid(), signal.SIGKILL)
                    if number % 300 == 200:
                        notes.write(f"frozen {section}\n")
                        os.kill(os.getpid(), signal.SIGSTOP)
                    notes.write(f"end {section}\n")
            except LockLost:
                notes.write(f"lost {section}\n")
            if journal.read_text().count("begin") >= SECTIONS:
                return
            time.sleep(0.002)


@pytest.mark.exhaustive_if(kv_url="mysql")
@pytest.mark.slow
@only_unix("SIGSTOP")
def test_sections_overlap_only_if_the_earlier_owner_was_killed_or_learns_of_its_loss(kv_url, tmp_path):
    journal = tmp_path / "journal"
    journal.touch()
    with children(*[(run_sections, kv_url, journal)] * 4) as workers:
        while any(worker.process.is_alive() for worker in workers):
            time.sleep(0.05)
            if journal.read_text().count("killed") > len(workers) - 4:
                workers.append(Child(run_sections, kv_url, journal))
            is_overtaken = "begin" in journal.read_text().rpartition("frozen")[2]
            if is_overtaken or time.time() - journal.stat().st_mtime > 6 * TTL:  # it can be frozen in a renewal
                for worker in workers:
                    worker.signal(signal.SIGCONT)
        for worker in workers:
            with suppress(EOFError):  # it was killed
                worker.result()

    notes = [tuple(line.split()) for line in journal.read_text().splitlines()]
    killed, lost, frozen = (
        {section for what, section in notes if what == kind} for kind in ("killed", "lost", "frozen")
    )
    begins = [(position, section) for position, (what, section) in enumerate(notes) if what == "begin"]
    overlapped = {
        section for (start, section), (end, _) in pairwise(begins) if ("end", section) not in notes[start:end]
    }
    assert overlapped <= killed | lost
    assert len(begins) >= SECTIONS
    assert killed
    assert overlapped & frozen


def fork_in_section(ready, url):
    with LocalKvRepository.open(url) as kv, kv.lock("report", ttl=600) as lock:
        child = os.fork()
        if child == 0:
            try:
                was_held = lock.is_held
                lock.release()
                os._exit(int(was_held))
            finally:
                os._exit(2)
        return os.waitpid(child, 0)[1], kv.exists(KEY)


@pytest.mark.slow
@only_unix("fork")
def test_a_forked_child_neither_has_nor_releases_the_lock_of_its_parent(kv_url):
    with children((fork_in_section, kv_url)) as [parent]:
        assert parent.result() == (0, True)


def test_renewals_and_the_release_need_no_connection_of_the_application(kv_engine, kv, monkeypatch):
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.01)
    lock = LocalKvRepository(kv_engine).lock("report", ttl=600)
    assert lock.acquire()
    with kv_engine.connect():
        first_expiry = kv.get_entry(KEY).expires_at
        wait_until(lambda: kv.get_entry(KEY).expires_at > first_expiry + 100)
        lock.release()
    assert not kv.exists(KEY)


def with_tenant(base):
    """Return a subclass that adds a prefix to the keys."""

    def prefixed(name):
        return lambda self, key, *args, **options: getattr(base, name)(self, f"north:{key}", *args, **options)

    return type("TenantKeys", (base,), {name: prefixed(name) for name in ("put", "exists", "delete")})


def test_a_subclass_that_rewrites_keys_keeps_its_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(Hold, "until_renewal", lambda _: 0.01)

    def wait_for_renewal():
        first_expiry = kv.get_entry(f"north:{KEY}").expires_at
        wait_until(lambda: kv.get_entry(f"north:{KEY}").expires_at > first_expiry)

    async def hold():
        async with with_tenant(AsyncLocalKvRepository).open(tmp_path) as twin, twin.lock("report"):
            await asyncio.to_thread(wait_for_renewal)

    with with_tenant(LocalKvRepository).open(tmp_path) as kv:
        with kv.lock("report"):
            wait_for_renewal()
        asyncio.run(hold())


def test_a_lock_follows_changed_options_of_the_engine(kv_engine, kv):
    seen = []
    event.listen(kv_engine, "before_execute", lambda connection, *_: seen.append(connection.get_execution_options()))
    for tenant in ("north", "south"):
        kv_engine.update_execution_options(tenant=tenant)
        with LocalKvRepository(kv_engine).lock("report"):
            seen.clear()
        assert {options["tenant"] for options in seen} == {tenant}


def lock_threads():
    return {thread for thread in threading.enumerate() if thread.name == "qstore locks"}


@pytest.mark.slow
@pytest.mark.timing
def test_one_thread_renews_many_locks_together_and_ends_after_the_last(kv_engine, kv, monkeypatch):
    batches, renew_many = [], LocalKvRepository._renew_many

    def note_batch(localkv, locks):
        renewed = renew_many(localkv, locks)
        batches.append(renewed)
        return renewed

    monkeypatch.setattr(LocalKvRepository, "_renew_many", note_batch)
    earlier = lock_threads()
    mounted = LocalKvRepository(kv_engine)
    with ExitStack() as stack:
        locks = [stack.enter_context(mounted.lock(f"account {number}", ttl=3)) for number in range(20)]
        stack.enter_context(LocalKvRepository(kv_engine).lock("of another repository", ttl=3))
        [thread] = lock_threads() - earlier
        wait_until(lambda: len(set().union(*batches)) == len(locks) + 1)
        assert max(map(len, batches)) > 1
        assert all(lock.is_held for lock in locks)
    wait_until(lambda: not thread.is_alive())


@pytest.mark.slow
@pytest.mark.timing
def test_a_lost_lock_does_not_end_the_others_of_its_batch(kv):
    lost = kv.lock("report", ttl=1.5)
    with kv.lock("kept", ttl=1.5) as kept:
        assert lost.acquire()
        kv.delete(KEY)
        wait_until(lambda: not lost.is_held)
        assert kept.is_held
    with pytest.raises(LockLost):
        lost.release()


def renew_after_fork(ready, path):
    is_renewing = threading.Event()
    with LocalKvRepository.open(path) as kv, kv.lock("parent", ttl=6000):
        child = os.fork()
        if child == 0:
            try:
                renewal_threads._renew = lambda batch: is_renewing.set()
                kv.lock("child", ttl=1.5).acquire()
                is_renewing.wait(50)
            finally:
                os._exit(int(not is_renewing.is_set()))
        return os.waitpid(child, 0)[1]


@pytest.mark.slow
@only_unix("fork")
def test_a_forked_child_does_not_rely_on_the_thread_of_its_parent(tmp_path):
    with children((renew_after_fork, tmp_path)) as [parent]:
        assert parent.result() == 0


def test_a_waiter_only_reads(kv_engine, kv):
    statements = []
    event.listen(kv_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with kv.lock("report"):
        assert not LocalKvRepository(kv_engine).lock("report", wait=0.05).acquire()
    assert statements
    assert not [statement for statement in statements if "INSERT" in statement]


def test_an_interrupted_acquire_leaves_no_lock(kv, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    lock = kv.lock("report", wait=0)
    with monkeypatch.context() as patch:
        patch.setattr(renewal_threads, "_of_process", lambda _: renewal_threads.RenewalThreads())  # has no thread yet
        patch.setattr(threading.Thread, "start", interrupt)
        with pytest.raises(KeyboardInterrupt):
            lock.acquire()
    assert (lock.is_held, kv.exists(KEY)) == (False, False)
    with lock:
        assert lock.is_held


def test_a_task_that_is_cancelled_at_any_time_leaves_no_lock_that_is_renewed(kv_url):
    async def use(lock):
        async with lock:
            await asyncio.sleep(0)

    async def cancel_ever_later():
        async with AsyncLocalKvRepository.open(kv_url.replace("?ssl_disabled=true", "")) as kv:
            for attempt in count():
                lock = kv.lock(f"report {attempt}", wait=0)
                task = asyncio.create_task(use(lock))
                await asyncio.sleep(attempt * 0.0003)
                was_running = task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
                assert not lock.is_held
                assert "qstore lock" not in [other.get_name() for other in asyncio.all_tasks()]
                if not was_running:
                    break
        return attempt

    assert asyncio.run(cancel_ever_later()) > 0


@pytest.mark.slow
def test_an_operator_finds_the_owner_and_breaks_the_lock(kv_url, kv):
    lock = kv.lock("report", ttl=600)
    assert lock.acquire()
    assert "It is a lock" in run("explain", kv_url, "--key", KEY)
    assert f'"pid": {os.getpid()}' in run("kv", "get", kv_url, KEY)
    run("kv", "delete", kv_url, KEY)
    with pytest.raises(LockLost):
        lock.release()


def test_a_lock_that_took_longer_than_its_ttl_leaves_no_key(tmp_path, monkeypatch):
    async def acquire():
        async with await AsyncLocalKvRepository.open(tmp_path) as awaited:
            return await awaited.lock("report", wait=0).acquire()

    note_taken = Hold.note_taken
    monkeypatch.setattr(Hold, "note_taken", lambda hold, sent_at: note_taken(hold, sent_at - 60))
    with LocalKvRepository.open(tmp_path) as kv:
        assert not kv.lock("report", wait=0).acquire()
        assert not kv.exists(KEY)
        assert not asyncio.run(acquire())
        assert not kv.exists(KEY)
