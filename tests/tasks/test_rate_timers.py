"""Of several workers, only the one that wakes the calls of a rate limit keeps its timer. Another can take over."""

import math
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from qstore import Limit
from qstore.calls.limits.backlogs import Backlogs
from qstore.queues.internals import internals
from qstore.tasks.running import limit_waking, rate_races, scans, waking
from qstore.tasks.running.admission import Admission
from qstore.tasks.running.backlog import Backlog
from qstore.tasks.running.rate_races import LOSSES_TO_LEAVE
from qstore.tasks.running.waking import Waker
from tests.tasks.kinds import SERVERS, mysql_in_ci

pytestmark = pytest.mark.slow

PERIOD = 10
CALLS = 12

on_servers = pytest.mark.parametrize("app", SERVERS, indirect=True)


class Fleet:
    """A backlog under a rate limit whose first call has started. The test makes each move of the workers."""

    def __init__(self, app):
        self.app = app
        self.stores = app.tasks.call_stores(app.engine)
        record = app.recorder(limit=Limit(rate=1, period=PERIOD))
        self.sent = record.send_many(app.engine, [{"value": number} for number in range(CALLS)])
        app.drain()

    def new_waker(self):
        waker = Waker(self.app.tasks)
        waker.poll(self.app.engine)
        return waker

    def pass_period(self):
        self.app.clock.advance(PERIOD + 1)

    def run_timers(self, *wakers):
        for waker in wakers:
            waker.limits.run_timers(self.stores)

    def woken(self):
        return self.app.queue("default").count_ready()

    def start_woken_call(self):
        assert self.woken() == 1
        self.app.drain()

    def race(self, winner, loser):
        """Let the timer of `winner` wake the next call, and let both workers poll after its start."""
        self.pass_period()
        self.run_timers(winner)
        self.start_woken_call()
        winner.poll(self.app.engine)
        loser.poll(self.app.engine)

    def winner_and_loser(self):
        winner = self.new_waker()
        loser = self.new_waker()
        for _ in range(LOSSES_TO_LEAVE):
            self.race(winner, loser)
        assert not has_timer(loser)
        return winner, loser

    @contextmanager
    def locked_messages(self, calls):
        with self.app.sessions() as session:
            queue = self.app.tasks.repository(session, "default")
            internals(queue).lock([call.id for call in calls])
            yield


def has_timer(waker):
    return waker.limits.next_timer < math.inf


@pytest.fixture(params=["scanning", "paused scans"])
def fleet(request, app, monkeypatch):
    """The timers follow the manual clock. The scans run in each poll, or pause for ever after their first run."""
    for module in (limit_waking, rate_races, waking):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=app.clock))
    monkeypatch.setattr(scans, "time", SimpleNamespace(monotonic=lambda: 0))
    monkeypatch.setattr(scans, "QUICK", math.inf if request.param == "scanning" else -math.inf)
    return Fleet(app)


@mysql_in_ci("app")
def test_only_the_winner_keeps_its_timer(fleet):
    winner, loser = fleet.winner_and_loser()
    fleet.pass_period()

    fleet.run_timers(loser)
    assert fleet.woken() == 0

    fleet.run_timers(winner)
    assert fleet.woken() == 1


def test_a_worker_that_keeps_finding_the_next_call_woken_gives_up_its_timer(app, fleet):
    winner = fleet.new_waker()
    loser = fleet.new_waker()
    for _ in range(LOSSES_TO_LEAVE):
        loser.poll(app.engine)
        fleet.pass_period()
        fleet.run_timers(winner, loser)
        fleet.start_woken_call()

    assert has_timer(winner)
    assert not has_timer(loser)


def test_workers_that_win_in_turn_keep_their_timers(fleet):
    winner = fleet.new_waker()
    loser = fleet.new_waker()
    for _ in range(2 * LOSSES_TO_LEAVE):
        fleet.race(winner, loser)
        assert has_timer(winner)
        assert has_timer(loser)
        winner, loser = loser, winner


@mysql_in_ci("app")
def test_the_next_poll_takes_over_from_a_winner_that_is_gone(app, fleet):
    _, successor = fleet.winner_and_loser()
    fleet.pass_period()

    successor.poll(app.engine)

    fleet.start_woken_call()
    for _ in range(LOSSES_TO_LEAVE + 1):
        successor.poll(app.engine)
        fleet.pass_period()
        fleet.run_timers(successor)
        fleet.start_woken_call()


@on_servers
def test_a_poll_that_finds_locked_messages_takes_over_too(app, fleet):
    _, successor = fleet.winner_and_loser()
    fleet.pass_period()
    with fleet.locked_messages(fleet.sent):
        successor.poll(app.engine)
    assert fleet.woken() == 0

    fleet.pass_period()
    fleet.run_timers(successor)

    assert fleet.woken() == 1


@on_servers
def test_a_lone_worker_keeps_its_timer_while_the_messages_are_locked(app, fleet):
    waker = fleet.new_waker()
    with fleet.locked_messages(fleet.sent):
        for _ in range(LOSSES_TO_LEAVE + 1):
            fleet.pass_period()
            fleet.run_timers(waker)
            waker.poll(app.engine)
    assert fleet.woken() == 0

    fleet.pass_period()
    fleet.run_timers(waker)

    assert fleet.woken() == 1


@on_servers
def test_a_lone_worker_keeps_its_timer_while_its_woken_call_is_behind_a_locked_one(app, fleet):
    waker = fleet.new_waker()
    oldest_waiter = fleet.sent[1]
    with fleet.locked_messages([oldest_waiter]):
        for _ in range(LOSSES_TO_LEAVE + 1):
            fleet.pass_period()
            fleet.run_timers(waker)
            waker.poll(app.engine)
            assert has_timer(waker)


def test_a_lone_worker_keeps_its_timer_while_its_woken_call_waits_for_a_thread(app, fleet):
    waker = fleet.new_waker()
    for _ in range(LOSSES_TO_LEAVE + 1):
        for _ in range(2):
            fleet.pass_period()
            fleet.run_timers(waker)
        fleet.start_woken_call()
        for _ in range(LOSSES_TO_LEAVE + 1):
            waker.poll(app.engine)
        assert has_timer(waker)


def test_a_worker_takes_over_at_once_if_the_parking_of_a_call_wins_the_race(app, fleet):
    _, successor = fleet.winner_and_loser()
    requests = []
    successor.early.on_request = lambda: requests.append("poll")
    [parked] = fleet.stores.calls("default", [fleet.sent[-1].id])
    fleet.pass_period()

    Admission(app.tasks, fleet.stores, successor, Backlog("default")).wake_after_parking(parked)

    assert requests == ["poll"]
    assert successor.early.due_at() == -math.inf
    fleet.start_woken_call()
    successor.poll(app.engine)
    assert has_timer(successor)
    assert successor.early.due_at() == math.inf


def test_a_parking_that_wakes_a_call_costs_a_lone_worker_no_poll(app, fleet):
    waker = fleet.new_waker()
    [parked] = fleet.stores.calls("default", [fleet.sent[-1].id])
    fleet.pass_period()

    Admission(app.tasks, fleet.stores, waker, Backlog("default")).wake_after_parking(parked)

    assert fleet.woken() == 1
    assert waker.early.due_at() == math.inf


def test_the_loser_has_a_timer_again_for_a_later_backlog(app, fleet):
    winner, loser = fleet.winner_and_loser()
    while len(app.calls) < CALLS:
        fleet.race(winner, loser)

    app.tasks.lookup("record").send(app.engine)
    app.drain()
    loser.end_pauses()
    loser.poll(app.engine)

    assert has_timer(loser)


@pytest.mark.parametrize("fleet", ["paused scans"], indirect=True)
def test_the_keys_that_are_left_to_others_cause_no_scan(app, fleet, monkeypatch):
    _, loser = fleet.winner_and_loser()
    monkeypatch.setattr(limit_waking, "MOST_KEYS", 0)
    monkeypatch.setattr(Backlogs, "scan", lambda *_: pytest.fail("the poll has scanned"))
    fleet.pass_period()

    loser.limits.poll(fleet.stores)

    assert fleet.woken() == 1
