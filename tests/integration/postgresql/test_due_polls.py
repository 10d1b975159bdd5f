"""No notification announces the end of a delay, so the listener must not take it for a skipped one."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import create_engine

from qstore import LocalQueueRepository
from qstore.backends.postgresql.listener import Listener
from qstore.backends.postgresql.notifier import CHECK_INTERVAL
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.postgresql, pytest.mark.slow, pytest.mark.timing]

CALLS = 6

INTERVAL = 0.5

INSERT = """
    INSERT INTO qstore_localqueue_messages (payload_type, payload_data, enqueued_at, visible_at)
    VALUES ('text', 'without a notification', 0, 0)"""


class Consumer:
    """Waits for messages on an engine of its own, as another process does, and counts the polls."""

    def __init__(self, url, monkeypatch):
        self.engine = create_engine(url)
        self.queue = LocalQueueRepository(self.engine, naming=MOUNTED)
        self.polls = []
        self.is_listening = threading.Event()
        count = Listener._count  # `_poll` also runs without a statement, for as long as a woken call claims

        def counted(listener, *args):
            self.polls.append(listener)
            self.is_listening.set()
            return count(listener, *args)

        monkeypatch.setattr(Listener, "_count", counted)

    def take(self, count, *, retries=False):
        """Ack `count` messages. With `retries`, each first comes back after a delay."""
        while count:
            [message] = self.queue.receive(wait=30)
            if retries and message.attempt == 1:
                self.queue.nack(message.receipt_handle, delay=INTERVAL / 2)
            else:
                self.queue.ack(message.receipt_handle)
                count -= 1

    def wait_until_settled(self):
        """Wait until the writers know of the listener, which polls often before that. Then count from zero."""
        assert self.is_listening.wait(30)
        time.sleep(CHECK_INTERVAL + 0.1)
        self.polls.clear()

    @property
    def expects_skips(self):
        return self.polls[-1]._of_queues._expects_skips_until > time.monotonic()


@pytest.fixture
def consumer(url, monkeypatch):
    consumer = Consumer(url, monkeypatch)
    yield consumer
    consumer.queue.close()
    consumer.engine.dispose()


@pytest.mark.parametrize("is_retry", [False, True])
def test_a_delayed_message_costs_few_polls(engine, consumer, is_retry):
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    with ThreadPoolExecutor() as threads:
        taking = threads.submit(consumer.take, CALLS, retries=is_retry)
        consumer.wait_until_settled()
        for _ in range(CALLS):
            queue.send("text", delay=0 if is_retry else INTERVAL / 2)
            time.sleep(INTERVAL)
        taking.result()
    assert len(consumer.polls) <= 8 * CALLS


def test_a_skipped_notification_is_noticed_between_delayed_messages(engine, consumer):
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    with ThreadPoolExecutor() as threads:
        taking = threads.submit(consumer.take, 3)
        consumer.wait_until_settled()
        queue.send("first", delay=0.1)
        queue.send("last", delay=1.5)
        time.sleep(0.3)
        assert not consumer.expects_skips
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT)
        taking.result()
    assert consumer.expects_skips
