"""Searches and bulk actions handle large calls in batches of a limited number of bytes."""

from unittest.mock import Mock

import pytest

from qstore.calls import batches, deleting, ending
from qstore.calls.filter import CallFilter
from qstore.calls.selection import Action

pytestmark = pytest.mark.slow

LARGE = "é" * 2000
"""A batch has room for two calls with this argument."""


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(batches, "BATCH_BYTES", 10_000)


def store(scene, body):
    return scene.store(f'{{"kind":"charge","data":{{"body":"{body}"}},"sent_at":{scene.app.clock() + 1}}}')


def progress_of(scene, verb):
    processed = []
    scene.calls.apply_to_matches(Action(verb), CallFilter(task="charge"), lambda count, _: processed.append(count))
    return processed


def test_a_transaction_cancels_only_the_calls_that_fit_into_a_batch(sync_scene):
    for _ in range(5):
        store(sync_scene, LARGE)
    assert progress_of(sync_scene, "cancel") == [1, 3, 5]
    assert len(sync_scene.refs(state="cancelled")) == 5


def test_a_transaction_retries_only_the_dead_calls_that_fit_into_a_batch(sync_scene):
    for _ in range(5):
        store(sync_scene, LARGE)
        sync_scene.queue.dead_letter(sync_scene.take(), "KeyError")
    assert progress_of(sync_scene, "retry") == [2, 4, 5]
    assert len(sync_scene.refs(state="queued")) == 5


def test_small_calls_share_a_transaction_and_a_call_above_the_limit_has_its_own(sync_scene):
    for body in (3 * LARGE, "a", "b", "c"):
        store(sync_scene, body)
    assert progress_of(sync_scene, "cancel") == [3, 4]


def test_a_deletion_of_all_dead_letters_reads_one_batch_at_a_time(sync_scene, monkeypatch):
    for _ in range(5):
        store(sync_scene, LARGE)
        sync_scene.queue.dead_letter(sync_scene.take(), "KeyError")
    end_calls = Mock(wraps=ending.end_calls)
    monkeypatch.setattr(deleting, "end_calls", end_calls)
    stores = sync_scene.tasks.stores
    repository = stores.transport if sync_scene.is_ordered else stores.localqueue
    assert repository(sync_scene.app.engine, name=sync_scene.name).delete_dead_letters() == 5
    assert [len(call.args[1]) for call in end_calls.call_args_list] == [2, 2, 1]


def test_a_step_of_a_search_reads_one_batch(sync_scene):
    refs = [store(sync_scene, LARGE) for _ in range(5)]
    scan = sync_scene.calls._scan(sync_scene.calls._queues[sync_scene.name], CallFilter(), Action("cancel"))
    assert [call.ref for call in scan.step()] == [refs[4], refs[3]]
    assert [call.ref for call in scan.step()] == [refs[2], refs[1]]
    assert [call.ref for call in scan.step()] == [refs[0]]
    assert scan.last is None


def test_a_search_returns_large_and_small_calls_whole_and_in_their_order(sync_scene):
    bodies = [LARGE, "a", LARGE, 3 * LARGE, "b", "c", LARGE, LARGE]
    refs = [store(sync_scene, body) for body in bodies]
    assert [call.arguments["body"] for call in sync_scene.ask("find")] == bodies[::-1]
    assert [call.arguments["body"] for call in sync_scene.calls.statuses(refs)] == bodies[::-1]
    pages = [sync_scene.calls.find(limit=3)]
    while pages[-1].next:
        pages.append(sync_scene.calls.find(limit=3, after=pages[-1].next))
    assert [call.ref for page in pages for call in page.calls] == refs[::-1]
