"""A new worker on a server that refuses writes: a wrong setup stops it, but a failover does not."""

import threading
from contextlib import closing

import pytest
from sqlalchemy import NullPool, Pool, create_engine, event

from qstore import BackendUnsupported
from tests.support import mysql, postgres
from tests.support.conditions import wait_until
from tests.support.idle_workers import create_queues, idle_worker, queue_on
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

READ_ONLY = {
    "postgresql": "SET default_transaction_read_only = on",
    "mysql": "SET SESSION TRANSACTION READ ONLY",
}
END_OWN_SESSION = {
    "postgresql": "SELECT pg_terminate_backend(pg_backend_pid())",
    "mysql": "KILL CONNECTION_ID()",
}
END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s AND pid <> pg_backend_pid()"


class Server:
    """Can end new sessions or refuse their writes, except those of the test's own thread."""

    def __init__(self, url):
        self.url = url
        self.is_down = False
        self.is_read_only = False
        self.queue = queue_on(create_engine(url, poolclass=NullPool), "q0")

    def set_up_session(self, connection, _entry):
        if (self.is_down or self.is_read_only) and threading.current_thread() is not threading.main_thread():
            statements = END_OWN_SESSION if self.is_down else READ_ONLY
            with closing(connection.cursor()) as cursor:
                cursor.execute(statements[self.url.get_backend_name()])
            connection.commit()

    def end_sessions(self):
        if self.url.get_backend_name() == "mysql":
            mysql.end_sessions(self.url)
        else:
            with postgres.connect(self.url) as administrator:
                administrator.execute(END_SESSIONS, (self.url.database,))


@pytest.fixture(params=[POSTGRESQL, MYSQL])
def server(request):
    url = mysql.database() if request.param == "mysql" else postgres.database()
    create_queues(url)
    server = Server(url)
    event.listen(Pool, "connect", server.set_up_session)
    yield server
    event.remove(Pool, "connect", server.set_up_session)


@pytest.mark.parametrize("is_down_first", [False, True])
def test_a_worker_that_has_had_no_message_goes_on_after_a_failover(server, awaited, caplog, is_down_first):
    def has_claim_failed(reason=""):
        return any("cannot claim" in message and reason in message for message in caplog.messages)

    handled = []
    with idle_worker(server.url, 1, awaited=awaited, handled=handled) as worker:
        consumer = worker._worker_loop.queues[0].consumer
        wait_until(lambda: consumer.is_idle)
        server.is_down = is_down_first
        server.is_read_only = True
        server.end_sessions()
        server.queue.send("placed")
        wait_until(lambda: has_claim_failed() or consumer.is_stopped)
        server.is_down = False
        wait_until(lambda: has_claim_failed("read-only") or consumer.is_stopped)
        server.is_read_only = False
        wait_until(lambda: handled or consumer.is_stopped)
    assert [message.payload for message in handled] == ["placed"]


def test_a_worker_that_starts_on_a_replica_stops(server, awaited):
    server.is_read_only = True
    with pytest.raises(BackendUnsupported, match="read-only"), idle_worker(server.url, 1, awaited=awaited) as worker:
        wait_until(lambda: not worker.is_healthy)
