"""Processes use the three stores at random, while they are killed and the server crashes. Then the ledgers are checked.

    .ci/with_mysql 8.0 python -m tests.mysql_servers.stress --messages 50000

A send, an ack and a change of the counter each commit with a row in a ledger, in a REPEATABLE READ transaction.
"""

import argparse
import os
import random
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pymysql
from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import qstore
from qstore import Event, StaleLease, StaleReceipt, StoreBusy
from qstore.backends.database.error_kinds import mysql_code
from tests.support import mysql
from tests.support.processes import Child, children
from tests.support.seeds import seed_of
from tests.support.systems import KILL

LEASE = 2
GROUPS = 40
BATCH = 10
PID_FILE = os.environ.get("QSTORE_TEST_MYSQL_PID_FILE")
"""Set by `.ci/with_mysql`, which starts the server again when it has been killed."""

LEDGERS = (
    "CREATE TABLE sent (token CHAR(32) PRIMARY KEY)",
    "CREATE TABLE done (id SERIAL PRIMARY KEY, token CHAR(32), group_id VARCHAR(9), seq BIGINT, KEY (token))",
    "CREATE TABLE counted (id SERIAL PRIMARY KEY)",
)
SENT = text("INSERT INTO sent VALUES (:token)")
DONE = text("INSERT INTO done (token, group_id, seq) VALUES (:token, :group_id, :seq)")

stores = qstore.mount(MetaData())


def send(engine, session):
    tokens = [uuid4().hex for _ in range(random.choice((1, BATCH, 2 * BATCH)))]
    session.execute(text("SELECT 1 FROM counted LIMIT 1"))  # takes the snapshot
    if random.random() < 0.5:
        stores.localqueue(session).send_many(tokens, delay=random.choice((0, 0, 0.05)))
    else:
        stores.transport(session).publish_many((f"g{random.randrange(GROUPS)}", Event(kind=token)) for token in tokens)
    session.execute(SENT, [{"token": token} for token in tokens])


def take_from_transport(engine, session):
    claiming = stores.transport(random.choice((engine, session)))
    leases = claiming.claim_many(f"worker {os.getpid()}", random.choice((1, BATCH, 2 * BATCH)), LEASE)
    transport = stores.transport(session)
    if leases and random.random() < 0.1:
        random.choice((transport.nack, transport.give_back))(leases.pop(), random.choice((0, 0.05)))
    if leases and random.random() < 0.1:
        leases[0] = transport.extend(leases[0], LEASE)
    if leases:
        transport.ack_many(leases, strict=True)
        session.execute(DONE, [{"token": it.event.kind, "group_id": it.group_id, "seq": it.seq} for it in leases])


def take_from_localqueue(engine, session):
    receiving = stores.localqueue(random.choice((engine, session)))
    messages = receiving.receive(random.choice((1, BATCH, 2 * BATCH)), visibility_timeout=LEASE)
    queue = stores.localqueue(session)
    if messages and random.random() < 0.1:
        random.choice((queue.nack, queue.give_back))(messages.pop(), random.choice((0, 0.05)))
    if messages and random.random() < 0.05:
        dead = messages.pop()
        queue.dead_letter(dead)
        queue.redrive([dead.id])
    if messages:
        queue.ack_many(messages, strict=True)
        session.execute(DONE, [{"token": it.payload, "group_id": None, "seq": it.id} for it in messages])


def count_up(engine, session):
    localkv = stores.localkv(session)
    old = localkv.get("count")
    if localkv.compare_and_set("count", old, b"%d" % (int(old or 0) + 1)):
        session.execute(text("INSERT INTO counted VALUES ()"))


def step(engine, operation, commits=1.0):
    try:
        with suppress(StoreBusy, StaleLease, StaleReceipt), Session(engine) as session:
            operation(engine, session)
            if random.random() < commits:
                session.commit()
    except DBAPIError as error:
        if not (error.connection_invalidated or mysql_code(error) in (1020, 1053, 1205, 1213, 2002, 2003, 2013)):
            raise
        time.sleep(0.1)


def work(ready, url, seed):
    random.seed(seed_of(seed))
    engine = create_engine(url)
    while True:
        operation = random.choices((send, take_from_transport, take_from_localqueue, count_up), (6, 5, 5, 1))[0]
        step(engine, operation, commits=0.98)


def count(url, rows):
    while True:
        try:
            return mysql.rows(url, f"SELECT count(*) FROM {rows}")[0][0]
        except pymysql.OperationalError:  # the server is starting
            time.sleep(0.2)


def run(url, messages, crashes=0):
    """Return what has happened, and what is wrong."""
    for ledger in LEDGERS:
        mysql.rows(url, ledger)
    happened = Counter[str]()
    with children(*((work, url, seed) for seed in range(4))) as workers:
        while (sent := count(url, "sent")) < messages:
            time.sleep(0.3)
            for worker in workers:
                if not worker.process.is_alive():
                    worker.result()  # raises its error
            if sent > (happened["processes killed"] + 1) * max(messages / 40, 400):
                victim = happened["processes killed"] % len(workers)
                workers[victim].close()
                workers[victim] = Child(work, url, len(workers) + happened["processes killed"])
                happened["processes killed"] += 1
            if happened["server crashes"] < sent * (crashes + 1) // messages <= crashes:
                os.kill(int(Path(str(PID_FILE)).read_text()), KILL)
                happened["server crashes"] += 1
    _drain(url)
    happened["messages"] = count(url, "sent")
    return happened, +_faults(url)


def _drain(url):
    engine = create_engine(url)
    deadline = time.monotonic() + 200
    while count(url, "qstore_transport_messages") + count(url, "qstore_localqueue_messages"):
        assert time.monotonic() < deadline, "messages are stuck"
        for operation in (take_from_transport, take_from_localqueue) * 10:
            step(engine, operation)
    engine.dispose()


def _faults(url):
    [(counter,)] = mysql.rows(url, "SELECT coalesce(max(value), '0') FROM qstore_localkv_kv")
    earlier = "SELECT seq, lag(seq) OVER (PARTITION BY group_id ORDER BY id) AS earlier FROM done WHERE group_id <> ''"
    return Counter(
        {
            "lost": count(url, "sent WHERE NOT EXISTS (SELECT 1 FROM done WHERE done.token = sent.token)"),
            "rolled back, but delivered": count(url, "done WHERE token NOT IN (SELECT token FROM sent)"),
            "doubled": count(url, "(SELECT token FROM done GROUP BY token HAVING count(*) > 1) AS d"),
            "out of order": count(url, f"({earlier}) AS d WHERE earlier > seq"),
            "wrong count": abs(int(counter) - count(url, "counted")),
        }
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=50_000)
    parser.add_argument("--crashes", type=int, default=3 if PID_FILE else 0, help="needs the server of .ci/with_mysql")
    given = parser.parse_args()
    with mysql.temporary(mysql.database()) as url:
        happened, faults = run(url, given.messages, given.crashes)
    print(", ".join(f"{number:,} {what}" for what, number in happened.items()), f"faults: {dict(faults) or 'none'}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
