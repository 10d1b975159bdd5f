"""A watcher that keeps losing the races for a queue pauses between its polls. The pause delays nothing else.

Here, a pause lasts an hour unless a test shortens it. So a test that fails reaches its time limit.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData

import qstore
from qstore.backends.database import cooldown
from qstore.backends.database.waits import EndableWait, WaitingCall
from qstore.backends.database.watcher import Watcher
from qstore.queues.watching import watch
from tests.support.conditions import wait_until
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

HOUR = 3600

metadata = MetaData()
stores = qstore.mount(metadata, queues=["mails", "reports"], ordered_queues=["orders"])

each_kind = pytest.mark.parametrize("name", ["mails", "orders"])


@dataclass
class Fleet:
    """One watcher, and a rival that takes each message just before the call that the watcher has woken."""

    engine: Engine
    threads: ThreadPoolExecutor
    polls: int = 0
    next_poll_in: float = 0
    """The seconds until the next poll, as the latest poll has returned them."""
    wakes: int = 0
    steals_from: str | None = None

    def repository(self, name, bind=None):
        create = stores.transport if name == "orders" else stores.localqueue
        return create(bind or self.engine, name=name)

    def send(self, name, bind=None):
        queue = self.repository(name, bind)
        queue.publish("ada", qstore.Event(kind="paid")) if name == "orders" else queue.send("text")

    def take(self, name, wait=0):
        queue = self.repository(name)
        return queue.claim_many("worker", 1, HOUR, wait=wait) if name == "orders" else queue.receive(wait=wait)

    @property
    def watcher(self) -> Any:
        return self.repository("mails")._database.watcher

    def cooldown(self, name):
        return self.watcher._cooldowns.get(self.repository(name)._database.context.names)

    def is_resting(self, name):
        return self.cooldown(name) is not None and self.cooldown(name).seconds_left() > 0

    @contextmanager
    def waiting(self, name):
        """Yield the future of a call that waits for a message."""
        wait = EndableWait(HOUR)
        result = self.threads.submit(self.take, name, wait)
        try:
            wait_until(lambda: wait.call is not None and wait.call.is_known)
            yield result
        finally:
            wait.end()

    def lose_races(self, name):
        """Let the watcher lose until it pauses."""
        while not self.is_resting(name):
            self.steals_from = name
            self.send(name)
            wait_until(lambda: self.steals_from is None)
            wait_until(lambda: not self.cooldown(name)._has_seen_message)
            self.pass_poll()

    def pass_poll(self):
        """Return after the watcher's loop has run once more from its start."""
        wanted = self.polls + 2
        wait_until(lambda: self.watcher.wake() or self.polls >= wanted)

    def before_wake(self):
        self.wakes += 1
        if self.steals_from is not None:
            for message in self.take(self.steals_from):
                self.repository(self.steals_from).ack(message)
                self.steals_from = None


@pytest.fixture(params=[POSTGRESQL, MYSQL])
def fleet(request, tmp_path, monkeypatch):
    monkeypatch.setattr(cooldown, "SHORTEST_PAUSE", HOUR)
    monkeypatch.setattr(cooldown, "LONGEST_PAUSE", HOUR)
    monkeypatch.setattr(cooldown, "OWN_SEND", 0)  # the sends of a test stand for those of other processes
    monkeypatch.setattr(cooldown, "_sent_at", {})
    with empty_database(request.param, tmp_path) as engine, ThreadPoolExecutor(3) as threads:
        metadata.create_all(engine)
        fleet = Fleet(engine, threads)
        wake = WaitingCall.wake
        poll = Watcher._poll

        def wake_after_rival(call):
            fleet.before_wake()
            wake(call)

        def counted_poll(watcher, calls):
            fleet.polls += 1
            fleet.next_poll_in = poll(watcher, calls)
            return fleet.next_poll_in

        monkeypatch.setattr(WaitingCall, "wake", wake_after_rival)
        monkeypatch.setattr(Watcher, "_poll", counted_poll)
        yield fleet
        fleet.watcher.stop()


@each_kind
def test_a_losing_watcher_pauses_and_takes_over_after_its_pause(fleet, name):
    with fleet.waiting(name) as result:
        fleet.lose_races(name)
        wakes = fleet.wakes
        fleet.send(name)
        fleet.pass_poll()
        assert fleet.wakes == wakes

        fleet.cooldown(name)._pauses_until = 0  # the pause is over
        fleet.watcher.wake()
        assert len(result.result()) == 1


def test_a_watcher_polls_again_when_its_pause_ends(fleet, monkeypatch):
    with fleet.waiting("mails"):
        fleet.lose_races("mails")
        monkeypatch.setattr(type(fleet.watcher), "slow_poll", 2 * HOUR)
        fleet.pass_poll()
        assert fleet.next_poll_in <= HOUR


def test_one_successful_claim_ends_the_pauses_for_the_other_calls_too(fleet):
    with fleet.waiting("mails") as first, fleet.waiting("mails") as second:
        fleet.lose_races("mails")
        fleet.send("mails")
        fleet.cooldown("mails")._pauses_until = 0
        wait_until(lambda: first.done() or second.done())
        fleet.pass_poll()

        fleet.send("mails")
        assert len(first.result() + second.result()) == 2


def test_a_pause_delays_no_other_queue(fleet):
    with fleet.waiting("mails"), fleet.waiting("reports") as report:
        fleet.lose_races("mails")
        fleet.send("reports")
        assert len(report.result()) == 1
        assert fleet.is_resting("mails")


def test_a_pause_ends_when_a_message_is_due(fleet):
    fleet.repository("mails").send("later", delay=600)  # first, or the call that it wakes could win the next race
    with fleet.waiting("mails"):
        fleet.lose_races("mails")
        assert fleet.cooldown("mails").seconds_left() <= 600


@each_kind
def test_a_pause_delays_no_message_of_the_own_process(fleet, name, monkeypatch):
    with fleet.waiting(name) as result:
        fleet.lose_races(name)
        cooldown._sent_at.clear()
        monkeypatch.setattr(cooldown, "OWN_SEND", HOUR)
        with fleet.engine.begin() as connection:
            fleet.send(name, connection)
        assert len(result.result()) == 1


def test_a_pause_delays_no_subscriber(fleet):
    topic = stores.localkv(fleet.engine).topic("news", int)
    with fleet.waiting("mails"):
        fleet.lose_races("mails")
        entry = fleet.threads.submit(lambda: next(iter(topic.subscribe(after=0, wait=HOUR))))
        wait_until(lambda: fleet.watcher.feeds.has_readers)
        topic.publish(7)
        assert entry.result().value == 7
        assert fleet.is_resting("mails")


def test_a_pause_delays_no_stop(fleet):
    with fleet.waiting("mails") as result:
        fleet.lose_races("mails")
    assert result.result() == []


def test_the_watches_of_a_worker_with_shared_threads_pause_too(fleet):
    queue = fleet.repository("mails")

    def watch_again(pause=0.001):  # as the dispatcher does after a claim in vain
        watch(queue, EndableWait(HOUR), watch_again, pause)

    watch_again(0)
    fleet.lose_races("mails")
    watch_again(0)  # as after a successful claim
    wait_until(lambda: not fleet.is_resting("mails"))


def test_a_lone_watcher_does_not_pause_after_the_notifications_of_other_queues(fleet, monkeypatch):
    monkeypatch.setattr("qstore.backends.database.watcher.COUNT_FOR", 0)  # each notification wakes the call
    with fleet.waiting("mails") as result:
        for _ in range(10):
            fleet.send("reports")
            fleet.pass_poll()
        fleet.send("mails")
        assert len(result.result()) == 1
