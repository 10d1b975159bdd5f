"""The end of a call brings the poll for parked calls forward."""

import math
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from sqlalchemy.orm import Session

from qstore import steps
from qstore.tasks.running import early_polls
from qstore.tasks.running.waking import Waker
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


@contextmanager
def only_early_polls(app, monkeypatch, **options):
    """Run a worker whose first regular poll is its last. Yields how many calls had run at each poll."""
    polls = []

    def poll(waker, engine):
        count = len(app.calls)
        waker.poll(engine)
        polls.append(count)
        return math.inf

    monkeypatch.setattr(Waker, "__call__", poll)
    with app.running(**options):
        wait_until(lambda: polls)
        yield polls


@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_chain_that_is_sent_to_an_idle_worker_needs_no_regular_poll(each_app, monkeypatch, concurrency):
    app, record = each_app, each_app.recorder()
    with only_early_polls(app, monkeypatch, concurrency=concurrency):
        with app.sessions.begin() as session:
            sent = record.send(session, 0)
            for number, queue in enumerate(["default", "reports", "default"], 1):
                sent = record.options(after=sent, queue=queue).send(session, number)
        wait_until(lambda: len(app.calls) == 4)

    assert app.calls == [0, 1, 2, 3]


def test_a_workflow_resumes_after_its_children_without_a_regular_poll(app, monkeypatch):
    record = app.recorder()

    @app.task(atomic=False)
    def parent(session: Session) -> None:
        steps.wait_for("children", steps.run("send", record.send_many, session, [{"value": "child"}] * 3))
        app.calls.append("parent")

    monkeypatch.setattr(early_polls, "SPECULATIVE_PAUSE", 3600)
    with only_early_polls(app, monkeypatch, concurrency=1) as polls:
        record.send(app.engine, "first")
        wait_until(lambda: len(polls) == 2)  # the speculative poll is used up
        parent.send(app.engine)
        wait_until(lambda: "parent" in app.calls)

    assert app.calls == ["first", "child", "child", "child", "parent"]


def test_the_early_poll_waits_for_the_end_of_a_backlog(each_app, monkeypatch):
    app, record = each_app, each_app.recorder(max_attempts=1)  # so that the worker prefetches nothing
    calls = record.send_many(app.engine, [{}] * 30)
    record.options(after=calls).send(app.engine, "last")
    for name in ("SHORTEST_PAUSE", "PAUSE_FACTOR"):
        monkeypatch.setattr(early_polls, name, 0)

    with only_early_polls(app, monkeypatch, concurrency=1) as polls:
        wait_until(lambda: "last" in app.calls)

    assert [count for count in polls[1:] if count < 30] == []


@pytest.mark.parametrize(
    ("duration", "has_dependencies", "has_advanced", "pause"),
    [(0.001, True, True, 0), (0.001, True, False, 0.05), (0.02, True, False, 0.5), (0.001, False, False, 1)],
)
def test_polls_in_vain_are_spaced_out(monkeypatch, duration, has_dependencies, has_advanced, pause):
    early, now = early_polls.EarlyPolls(), 100
    monkeypatch.setattr(early_polls, "time", SimpleNamespace(monotonic=lambda: now))
    early.has_backlog["default"] = lambda: False
    early.request("default")
    assert early.due_at() <= now
    early.begin_poll()
    assert early.due_at() == math.inf

    early.request("default")
    now += duration
    early.end_poll(100, has_dependencies=has_dependencies, has_advanced=has_advanced)

    assert early.due_at() == pytest.approx(100 + pause)
