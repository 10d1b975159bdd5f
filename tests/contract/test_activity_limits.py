"""`prune` keeps the tables of the activity store within their limits."""

import pytest

from qstore.activity import Presence, Total, pruning
from tests.contract.activity import DAY, Watched
from tests.support.backends import Backend


def test_successes_are_kept_for_the_history_and_limited_in_number(
    shared_backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pruning, "MOST_ATTEMPTS", 4)
    monkeypatch.setattr(pruning, "BATCH", 2)
    watched = Watched(shared_backend)
    watched.activity.record(watched.attempt(0, "succeeded", queue="other"))
    watched.activity.record_many([watched.attempt(id, "succeeded") for id in range(1, 7)])
    watched.clock.advance(30 * DAY)
    watched.activity.record_many([watched.attempt(7, "succeeded"), watched.attempt(8)])
    assert watched.prune(times=3) == [2, 1, 0]  # without a history, their age does not matter
    assert watched.prune(31 * DAY) == [0]
    assert [id for id, _ in watched.attempts()] == [0, 4, 5, 6, 7, 8]
    assert watched.prune(DAY, times=3) == [2, 1, 0]
    assert [id for id, _ in watched.attempts()] == [0, 7, 8]


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_a_message_or_dead_letter_keeps_its_last_failures(
    shared_backend: Backend, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pruning, "BATCH", 5)
    watched = Watched(shared_backend, store)
    dead, waiting, gone = watched.send("a"), watched.send("b"), 99
    watched.queue.dead_letter(watched.take())
    # More than a batch of failures that are kept lies on both sides of those that are not.
    failures = [(dead, n) for n in range(1, 13)] + [(gone, 1), (gone, 2)] + [(waiting, n) for n in range(1, 24)]
    watched.activity.record_many([watched.attempt(id, attempt=n) for id, n in failures])
    watched.clock.advance(14 * DAY - 1)
    assert watched.prune(1) == [0]
    watched.clock.advance(2)
    watched.activity.record(watched.attempt(gone, attempt=3))
    assert sum(watched.prune(times=8)) == 5
    assert watched.attempts() == [*failures[:12], *failures[-20:], (gone, 3)]

    watched.queue.delete_dead_letters()
    assert sum(watched.prune(times=8)) == 12
    assert watched.attempts() == [*failures[-20:], (gone, 3)]


def test_failures_totals_and_workers_are_limited(shared_backend: Backend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "MOST_ATTEMPTS", 2)
    monkeypatch.setattr(pruning, "MOST_WORKERS", 3)
    watched = Watched(shared_backend)
    activity, kept = watched.activity, watched.send()
    activity.record_many([watched.attempt(id) for id in (kept, 11, 12, 13, 14)])
    assert (watched.prune(), [id for id, _ in watched.attempts()]) == ([2], [kept, 13, 14])

    def workers_after(seconds: float) -> str:
        watched.clock.advance(seconds)
        watched.prune()
        return "".join(id for (id,) in watched.rows("worker_id", "workers", "ORDER BY worker_id"))

    activity.add_totals([Total("other", "a", 1), Total("other", "b", 1)])
    for id in "abcde":
        activity.note_worker(Presence(id, ["other" if id == "c" else "q"], 0, "1"))
        watched.clock.advance(1)
    assert [workers_after(seconds) for seconds in (0, 60, DAY)] == ["abcde", "cde", "ce"]
    activity.add_totals([Total("other", "c", 1)])
    assert len(watched.rows("kind", "totals")) == 3
    assert (workers_after(13 * DAY), watched.rows("kind", "totals")) == ("", [("c",)])


def test_the_limits_are_exact_between_two_complete_counts(
    shared_backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pruning, "MOST_ATTEMPTS", 40)
    watched, last = Watched(shared_backend), 0
    other_worker = watched.again()
    for step, added in enumerate((35, 3, 3, 1, 0, 2, 1, 9, 2)):
        ids, last = range(last, last + added), last + added
        watched.activity.record_many([watched.attempt(id, end) for id in ids for end in ("succeeded", "failed")])
        (other_worker if step == 5 else watched).prune()
        assert [id for id, _ in watched.attempts()] == sorted([*range(last)[-40:]] * 2)
