"""Processes publish and subscribe, while they are killed and the server crashes. Then their entries are checked.

    python -m tests.topics.stress sqlite --topics 600
    python -m tests.topics.stress postgresql --entries 5000 --crashes 2
    .ci/with_mysql 8.0 python -m tests.topics.stress mysql
    python -m tests.topics.stress mysql+pymysql://root@127.0.0.1:3306/scratch

Each entry commits with a row in a ledger. The database of a URL keeps the ledger and the localkv, and is not crashed.
"""

import argparse
import asyncio
import os
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from itertools import count, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine, event, func, insert, make_url, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import qstore
from qstore import StoreBusy
from qstore.backends.database.error_kinds import is_disconnect, is_server_conflict
from tests.support import mysql, postgres
from tests.support.conditions import PATIENCE
from tests.support.databases import async_url
from tests.support.processes import Child, children
from tests.support.seeds import seed_of
from tests.support.systems import KILL

PUBLISHERS = 4
KILLS = 10
"""How often a publisher and the resuming subscriber are killed."""
SUBSCRIBERS = ("sync", "async", "resuming")
PID_FILE = os.environ.get("QSTORE_TEST_MYSQL_PID_FILE")
"""Set by `.ci/with_mysql`, which starts the server again when it has been killed."""

VALUE = tuple[int, int] | None
"""The number of a publisher, and a number that grows with each of its entries. None ends a topic."""

metadata = MetaData()
stores = qstore.mount(metadata)
LEDGER = Table(
    "published",
    metadata,
    Column("topic", String(50), primary_key=True),
    Column("publisher", Integer, primary_key=True),
    Column("number", Integer, primary_key=True),
)


def engine_of(url):
    return qstore.open_engine(url) if url.get_backend_name() == "sqlite" else create_engine(url)


def topic_of(bind, name):
    return stores.localkv(bind).topic(name, VALUE, ttl=86_400)


def append_line(path, line):
    """One system call writes the line, so a kill cannot split it."""
    with path.open("a") as file:
        file.write(f"{line}\n")


def lines_of(path):
    return path.read_text().splitlines() if path.exists() else []


def despite_outages(function):
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return function()
        except (DBAPIError, StoreBusy) as error:
            is_outage = isinstance(error, StoreBusy) or is_disconnect(error)
            if not is_outage or time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Publisher:
    def __init__(self, url, folder, topics, number):
        self._topics, self._number = topics, number
        self._events = folder / "events"
        self._entry_numbers = count()
        self._engine = engine_of(url)
        event.listen(self._engine, "commit", self._delay_commit)

    def transact(self):
        try:
            with Session(self._engine) as session:
                self._write(session)
                self._end(session, "rollbacks", probability=0.1)
        except (DBAPIError, StoreBusy) as error:
            if is_disconnect(error) or is_disconnect(error.__cause__ or error):
                append_line(self._events, "failed connections")
            elif isinstance(error, StoreBusy) or is_server_conflict(error):
                append_line(self._events, "conflicts")
            else:
                raise
            time.sleep(0.1)

    def _write(self, session):
        if self._engine.name == "mysql":
            session.execute(select(LEDGER).limit(1))  # takes the snapshot of REPEATABLE READ
        for _ in range(random.randint(1, 4)):
            if random.random() < 0.3:
                savepoint = session.begin_nested()
                self._publish(session)
                self._end(savepoint, "rollbacks of savepoints", probability=0.5)
            else:
                self._publish(session)

    def _publish(self, session):
        topic, number = random.choice(self._topics), next(self._entry_numbers)
        session.execute(insert(LEDGER).values(topic=topic, publisher=self._number, number=number))
        topic_of(session, topic).publish((self._number, number))

    def _end(self, transaction, rollback_event, *, probability):
        if random.random() < probability:
            transaction.rollback()
            append_line(self._events, rollback_event)
        else:
            transaction.commit()

    def _delay_commit(self, connection):
        """At this point, the entries are written and the topics are locked."""
        if random.random() < 0.05:
            append_line(self._events, "slow commits")
            time.sleep(random.uniform(0.01, 0.1))


def publish(ready, url, folder, topics, number):
    random.seed(seed_of(number))
    publisher = Publisher(url, folder, topics, number)
    while True:
        publisher.transact()


class Received:
    """The file with the entries that one subscriber has got from one topic."""

    def __init__(self, folder, subscriber, topic):
        self._path = folder / f"{subscriber} {topic}"

    def add(self, entry):
        publisher, number = entry.value
        append_line(self._path, f"{entry.id} {publisher} {number}")

    def entries(self):
        """Return the id, the publisher and the number of each entry."""
        return [tuple(map(int, line.split())) for line in lines_of(self._path)]

    def last_id(self):
        entries = self.entries()
        return entries[-1][0] if entries else 0


def subscribe(ready, url, folder, topics, subscriber):
    """Only the first connection is repeated here. After it, a subscription has to outlast each outage by itself."""
    engine = engine_of(url)
    despite_outages(engine.connect).close()

    def follow(topic):
        received = Received(folder, subscriber, topic)
        for entry in topic_of(engine, topic).subscribe(after=received.last_id()):
            if entry.value is None:
                return
            received.add(entry)

    threads = ThreadPoolExecutor(len(topics))
    for ended in as_completed([threads.submit(follow, topic) for topic in topics]):
        ended.result()


def subscribe_async(ready, url, folder, topics, subscriber):
    async def follow(engine, topic):
        received = Received(folder, subscriber, topic)
        async for entry in topic_of(engine, topic).subscribe(after=0):
            if entry.value is None:
                return
            received.add(entry)

    async def follow_all():
        engine = create_async_engine(async_url(url))
        try:
            async with engine.connect():
                ready()
            await asyncio.gather(*(follow(engine, topic) for topic in topics))
        finally:
            await engine.dispose()

    asyncio.run(follow_all())


def run(url, folder, entries, crashes=0, topic_count=3):
    """Return what has happened, and what is wrong."""
    name = uuid4().hex[:8]
    topics = [name, *(f"{name}-{number}" for number in range(1, topic_count))]
    engine = engine_of(url)
    try:
        metadata.create_all(engine)
        happened = _load(engine, folder, topics, entries, crashes)
        committed = _read(engine, select(LEDGER).where(LEDGER.c.topic.in_(topics)))
    finally:
        engine.dispose()
    happened.update(lines_of(folder / "events"))
    happened["entries"] = len(committed)
    faults = Counter[str]()
    for topic in topics:
        values = {(row.publisher, row.number) for row in committed if row.topic == topic}
        faults += _faults(values, [Received(folder, subscriber, topic).entries() for subscriber in SUBSCRIBERS])
    return happened, faults


def _load(engine, folder, topics, entries, crashes):
    shared = engine.url, folder, topics
    counting = select(func.count()).where(LEDGER.c.topic.in_(topics))
    kills = crashed = 0
    with children((subscribe, *shared, "sync"), (subscribe_async, *shared, "async")) as subscribers:
        subscribers[1].wait_until_ready()
        subscribers[1].go()
        subscribers.append(Child(subscribe, *shared, "resuming"))
        with children(*((publish, *shared, number) for number in range(PUBLISHERS))) as publishers:
            published = 0
            while published < entries or crashed < crashes:
                time.sleep(0.1)
                for child in (*publishers, *subscribers):
                    if child.pipe.poll():
                        child.result()  # raises its error
                [(published,)] = _read(engine, counting)
                if published > (kills + 1) * max(entries / (KILLS + 1), 100):
                    publishers.pop(0).close()
                    publishers.append(Child(publish, *shared, PUBLISHERS + kills))
                    subscribers.pop().close()
                    subscribers.append(Child(subscribe, *shared, "resuming"))
                    kills += 1
                if crashed < min(published * (crashes + 1) // entries, crashes):
                    _crash(engine)
                    crashed += 1
        for topic in topics:  # this waits for a commit that a killed publisher has sent
            despite_outages(lambda topic=topic: topic_of(engine, topic).publish(None))
        for subscriber in subscribers:
            subscriber.result()
    return Counter({"kills of a publisher and a subscriber": kills, "server crashes": crashed})


def _read(engine, query):
    def read():
        with engine.connect() as connection:
            return connection.execute(query).all()

    return despite_outages(read)


def _crash(engine):
    """Both servers hand each commit to the operating system, so they lose none when only their process ends."""
    if engine.name == "postgresql":
        postgres.restart()
    else:
        os.kill(int(Path(str(PID_FILE)).read_text()), KILL)


def _faults(committed, entries_of_subscribers):
    """Compare what the subscribers have got from one topic with the values in the ledger."""
    faults = Counter[str]()
    for entries in entries_of_subscribers:
        values = [entry[1:] for entry in entries]
        by_publisher = sorted(values, key=lambda value: value[0])
        faults["lost"] += len(committed - set(values))
        faults["rolled back, but delivered"] += len(set(values) - committed)
        faults["doubled"] += len(values) - len(set(values))
        faults["ids out of sequence"] += sum(later[0] != earlier[0] + 1 for earlier, later in pairwise(entries))
        faults["out of a publisher's order"] += sum(later < earlier for earlier, later in pairwise(by_publisher))
        faults["subscribers that differ"] += entries != entries_of_subscribers[0]
    return faults


@contextmanager
def _database(given, folder):
    if given == "sqlite":
        yield make_url(f"sqlite:///{folder}/app.sqlite")
    elif given == "postgresql":
        yield postgres.empty_database()
        postgres.stop()
    elif given == "mysql":
        with mysql.temporary(mysql.empty_database()) as url:
            yield url
    else:
        yield make_url(given)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("database", help="sqlite, postgresql, mysql, or the URL of a database on a running server")
    parser.add_argument("--entries", type=int, default=5000)
    parser.add_argument("--topics", type=int, default=3, help="above 500, the watcher polls for hints, and in parts")
    parser.add_argument("--crashes", type=int, help="by default 2, if the tests or .ci/with_mysql start the server")
    given = parser.parse_args()
    is_own_server = {"postgresql": not os.environ.get("QSTORE_TEST_POSTGRES_URL"), "mysql": bool(PID_FILE)}
    can_crash = is_own_server.get(given.database, False)
    if given.crashes and not can_crash:
        parser.error("--crashes needs a server that the tests or .ci/with_mysql start")
    default_crashes = 2 if can_crash else 0
    crashes = default_crashes if given.crashes is None else given.crashes
    with TemporaryDirectory() as folder, _database(given.database, folder) as url:
        happened, faults = run(url, Path(folder), given.entries, crashes, given.topics)
    print(", ".join(f"{number:,} {what}" for what, number in happened.items()), f"faults: {dict(faults) or 'none'}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
