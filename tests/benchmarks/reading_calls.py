"""Times the ways to find, show and cancel calls, each beside plain SQL that reads or changes the same rows.

    python -m tests.benchmarks.reading_calls URL [--calls 100000] [--bytes 0] [--rounds 3] [--only REGEX]

The database must be empty. Half of the calls are dead, and a tenth of those have stored commits. A figure is the best
of the rounds, in which both sides take turns. Commands run in this process, so their time lacks the start of Python.
"""

import argparse
import io
import json
from base64 import b64encode
from contextlib import redirect_stdout
from itertools import batched
from random import Random
from unittest.mock import patch

from sqlalchemy import MetaData, create_engine, func, select, text
from sqlalchemy.orm import sessionmaker
from werkzeug.test import Client

import qstore
from qstore import dashboard
from qstore.__main__ import main as run_command
from tests.benchmarks.reading import FIELD, compare

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default", "scratch"])

QUEUED, DEAD = "qstore_default_localqueue_messages", "qstore_default_localqueue_dead_letters"
SCRATCH = "qstore_scratch_localqueue_messages"


@tasks.task(name="store")
def store(number: int, body: str) -> None: ...


def fill(engine, calls, body):
    metadata.create_all(engine)
    dead_letters = metadata.tables[DEAD]
    at_once = 5 if len(body) > 1000 else 5000
    for numbers in batched(range(calls // 2), at_once, strict=False):
        store.send_many(engine, [{"number": number, "body": body} for number in numbers])
        rows = []
        for number in numbers:
            marks = {} if number % 10 else {"stored_commits": True}
            payload = json.dumps({"kind": "store", "data": {"number": -number, "body": body}, **marks})
            columns = {"id": calls + number, "payload_type": "json", "payload_data": payload, "attempts": 1}
            rows.append(columns | {"reason": "KeyError: 1", "enqueued_at": 1, "dead_at": 2})
        with engine.begin() as connection:
            connection.execute(dead_letters.insert(), rows)
    with engine.begin() as connection:
        connection.execute(text(f"ANALYZE TABLE {QUEUED}, {DEAD}" if engine.name == "mysql" else "ANALYZE"))


def ways(engine, view, client):
    """Return pairs of functions by name: qstore's way, and the plain one."""
    field = FIELD[engine.name]
    place = engine.url.render_as_string(hide_password=False)

    def fetch(query):
        with engine.connect() as connection:
            return connection.execute(text(query) if isinstance(query, str) else query).all()

    def plain(*queries):
        return lambda: [json.loads(payload) for query in queries for (payload,) in fetch(query)]

    def command(name, *arguments):
        def run():
            output = io.TextIOWrapper(io.BytesIO())
            with patch("sys.argv", ["qstore", name, place, *arguments]), redirect_stdout(output):
                try:
                    run_command()
                except SystemExit as exit:
                    if exit.code:
                        raise

        return run

    def page(address):
        def get():
            assert client.get(address).status_code == 200

        return get

    def of_both(condition):
        return plain(*(f"SELECT payload_data FROM {table} WHERE {condition}" for table in (QUEUED, DEAD)))

    def newest(count):
        return plain(f"SELECT payload_data FROM {DEAD} ORDER BY id DESC LIMIT {count}")

    one = plain(f"SELECT payload_data FROM {QUEUED} WHERE id = 1")
    seventh = of_both(f"{field('payload_data', 'data', 'number')} = '7'")
    is_committed = f"{field('payload_data', 'stored_commits')} IS NOT NULL"
    committed = of_both(is_committed)
    first_committed = plain(f"SELECT payload_data FROM {DEAD} WHERE {is_committed} ORDER BY id DESC LIMIT 50")
    counts = f"SELECT (SELECT count(*) FROM {QUEUED} WHERE visible_at > 0), (SELECT count(*) FROM {DEAD})"
    reasons = f"SELECT reason, count(*), count({field('payload_data', 'stored_commits')}) FROM {DEAD} GROUP BY reason"
    first_queued = plain(f"SELECT payload_data FROM {QUEUED} ORDER BY id LIMIT 50")
    by_field = select(func.count()).select_from(tasks.Call).where(tasks.Call.arguments["number"] == 7)
    return {
        "status: Python": (lambda: tasks.status(engine, "default:1"), one),
        "status: command": (command("calls", "default:1"), one),
        "status: page": (page("/call?ref=default:1"), one),
        "newest: Python": (lambda: tasks.find(engine, limit=50), newest(50)),
        "newest: view": (lambda: view.calls(limit=50), newest(50)),
        "newest: command": (command("calls", "-n", "50"), newest(50)),
        "newest: page": (page("/calls"), newest(50)),
        "argument: model": (lambda: fetch(by_field), seventh),
        "argument: Python": (lambda: tasks.find(engine, arguments={"number": 7}), seventh),
        "argument: view": (lambda: view.calls(arguments={"number": 7}), seventh),
        "argument: command": (command("calls", "--arg", "number=7"), seventh),
        "argument: page": (page("/calls?search=number%3D7"), seventh),
        "stored_commits: Python": (lambda: tasks.find(engine, stored_commits=True), committed),
        "stored_commits: view": (lambda: view.calls(stored_commits=True), committed),
        "stored_commits: command": (command("calls", "--stored-commits", "--json"), committed),
        "stored_commits: page": (page("/calls?stored_commits=yes"), first_committed),
        "page: overview": (page("/"), lambda: fetch(counts)),
        "page: queue": (page("/queue?name=default"), first_queued),
        "page: dead letters": (page("/dead-letters"), lambda: fetch(reasons)),
        "page: confirm a redrive": (page("/confirm?action=redrive&queue=default"), lambda: fetch(reasons)),
    }


def writes(engine, body):
    """Return the pairs that send calls, one in each transaction, to a queue of their own."""
    field = FIELD[engine.name]
    scratch = store.options(queue="scratch")
    numbers = range(20 if len(body) > 1000 else 1000)

    def send():
        for number in numbers:
            scratch.send(engine, number, body)

    def insert():
        for number in numbers:
            payload = json.dumps({"kind": "store", "data": {"number": number, "body": body}})
            row = {"payload_type": "json", "payload_data": payload, "enqueued_at": 1, "visible_at": 1}
            with engine.begin() as connection:
                connection.execute(metadata.tables[SCRATCH].insert(), row)

    def read_and_delete():
        with engine.connect() as connection:
            ids = connection.scalars(text(f"SELECT id FROM {SCRATCH}")).all()
        for id in ids:
            with engine.begin() as connection:
                json.loads(connection.scalar(text(f"SELECT payload_data FROM {SCRATCH} WHERE id = :id"), {"id": id}))
                connection.execute(text(f"DELETE FROM {SCRATCH} WHERE id = :id"), {"id": id})

    def delete():
        with engine.begin() as connection:
            connection.execute(text(f"DELETE FROM {SCRATCH} WHERE {field('payload_data', 'kind')} = 'store'"))

    return {
        "send and run": (
            lambda: (send(), tasks.worker(sessionmaker(engine), queues=["scratch"]).drain()),
            lambda: (insert(), read_and_delete()),
        ),
        "send and cancel_all": (
            lambda: (send(), tasks.cancel_all(engine, queue="scratch", task=store)),
            lambda: (insert(), delete()),
        ),
        "send": (send, insert),  # the last, because its calls stay
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--calls", type=int, default=100_000, help="0 uses the calls of an earlier run")
    parser.add_argument("--bytes", type=int, default=0, help="the size of an argument of each call")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="")
    options = parser.parse_args()
    isolation = {"isolation_level": "READ COMMITTED"} if options.url.startswith("mysql") else {}
    engine = create_engine(options.url, **isolation)
    body = b64encode(Random(0).randbytes(options.bytes * 3 // 4)).decode()
    fill(engine, options.calls, body)
    tasks.cancel_all(engine, queue="scratch")
    app = dashboard.wsgi(engine, authorize=lambda _: "write")
    with qstore.open_view(engine) as view:
        compare(ways(engine, view, Client(app)) | writes(engine, body), options.rounds, options.only)
    app.close()
    engine.dispose()


if __name__ == "__main__":
    main()
