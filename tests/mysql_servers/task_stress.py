"""Calls of all kinds run while their workers are killed and frozen, and the server crashes.

    .ci/with_mysql 8.0 python -m tests.mysql_servers.task_stress --calls 10000

The requests are REPEATABLE READ.
"""

import argparse
import logging
import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from threading import Timer

from sqlalchemy import create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import sessionmaker

from qstore import StoreBusy
from tests.mysql_servers.stress import PID_FILE, count
from tests.mysql_servers.stressed_tasks import CALLS_OF_REQUEST, faults, metadata, request, tasks
from tests.support import mysql
from tests.support.processes import Child, children

LEASE = 2
REQUESTS_BETWEEN_FAILURES = 20
SIGNAL_LAG = 30
"""A workflow gets its signal so many requests later, when some workflows wait already."""
LONGEST_BACKLOG = 300


def work(_ready, url):
    logging.disable(logging.WARNING)
    sessions = sessionmaker(create_engine(url, isolation_level="READ COMMITTED"))
    tasks.worker(sessions, concurrency=4, visibility=LEASE, max_attempts=None, retry_delay=0.1).run()


def commit(sessions, function, *args):
    while True:
        try:
            with sessions.begin() as session:
                return function(session, *args)
        except StoreBusy, DBAPIError:
            time.sleep(0.1)


def wait_for_backlog(url, at_most):
    deadline = time.monotonic() + 120
    while count(url, "qstore_default_localqueue_messages") + count(url, "qstore_orders_transport_messages") > at_most:
        assert time.monotonic() < deadline, "calls are stuck"
        time.sleep(0.2)


def disturb(workers, url, turn):
    victim = turn % len(workers)
    if turn % 2:
        workers[victim].close()
        workers[victim] = Child(work, url)
        return "workers killed"
    workers[victim].signal(signal.SIGSTOP)
    Timer(2 * LEASE, workers[victim].signal, [signal.SIGCONT]).start()
    return "workers frozen"


def run(url, calls, crashes):
    """Return what has happened, and what is wrong."""
    engine = create_engine(url)
    metadata.create_all(engine)
    sessions = sessionmaker(engine)
    requests = calls // CALLS_OF_REQUEST
    crashes_at = {requests * (number + 1) // (crashes + 1) + 5 for number in range(crashes)}
    happened = Counter(calls=requests * CALLS_OF_REQUEST)
    with children(*[(work, url)] * 3) as workers:
        for number in range(requests):
            commit(sessions, request, number)
            commit(sessions, tasks.signal, f"go:{number - SIGNAL_LAG}")
            turn, rest = divmod(number + 1, REQUESTS_BETWEEN_FAILURES)
            if not rest:
                wait_for_backlog(url, LONGEST_BACKLOG)
                happened[disturb(workers, url, turn)] += 1
            if number in crashes_at:
                os.kill(int(Path(str(PID_FILE)).read_text()), signal.SIGKILL)
                happened["server crashes"] += 1
        for number in range(requests - SIGNAL_LAG, requests):
            commit(sessions, tasks.signal, f"go:{number}")
        wait_for_backlog(url, 0)
    wrong = commit(sessions, faults, requests)
    engine.dispose()
    return happened, wrong


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=10_000)
    parser.add_argument("--crashes", type=int, default=3 if PID_FILE else 0, help="needs the server of .ci/with_mysql")
    given = parser.parse_args()
    with mysql.temporary(mysql.empty_database()) as url:
        happened, wrong = run(url, given.calls, given.crashes)
    print(", ".join(f"{number:,} {what}" for what, number in happened.items()), f"faults: {dict(wrong) or 'none'}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
