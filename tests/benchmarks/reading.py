"""Times the ways to read the stores, each beside plain SQL that gives the same answer if all rows are valid.

    python -m tests.benchmarks.reading URL [--rows 100000] [--batches] [--rounds 3] [--only REGEX]

The database must be empty. A figure is the best of the rounds, in which both sides take turns.
"""

import argparse
import json
import re
import time
from datetime import UTC, datetime, timedelta
from itertools import batched
from uuid import UUID

import pandas as pd
from sqlalchemy import MetaData, create_engine, func, select, text

import qstore

metadata = MetaData()
stores = qstore.mount(metadata, stores=["transport", "localqueue", "localkv"], queues=["typed"])
tasks = qstore.Tasks(metadata)

QUEUE, MESSAGES, KV = "qstore_localqueue_messages", "qstore_transport_messages", "qstore_localkv_kv"
CALLS, TYPED = "qstore_default_localqueue_messages", "qstore_typed_localqueue_messages"

GROUPS = 50
NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)

FIELD = {
    "sqlite": lambda column, *path: f"json_extract(CAST({column} AS TEXT), '$.{'.'.join(path)}')",
    "postgresql": lambda column, *path: f"CAST({column} AS jsonb) #>> '{{{','.join(path)}}}'",
    "mysql": lambda column, *path: f"json_unquote(json_extract(CONVERT({column} USING utf8mb4), '$.{'.'.join(path)}'))",
}


@tasks.task(name="charge")
def charge(order_id: int, to: str) -> None: ...


def typed_order(number):
    """Return a payload with the types of a pydantic model."""
    order = {"user": UUID(int=number % 2000), "at": NOON + timedelta(seconds=(number - 500) * 1.25)}
    order["items"] = [{"sku": f"A{(number + line) % 9}", "count": line} for line in range(3)]
    return order | ({"phone": None} if number % 3 else {})


def typed_conditions(database):
    """Return pairs of conditions by name: qstore's, and the one in plain SQL."""
    payload = stores.queue("typed").Message.payload
    user, at = (FIELD[database]("payload_data", name) for name in ("user", "at"))
    wanted = """'[{"sku": "A1"}]'"""
    plain = {
        "sqlite": (
            f"julianday({at}) > julianday('2027-01-02 12:00')",
            "json_type(payload_data, '$.phone') IS NOT NULL",
            "EXISTS (SELECT 1 FROM json_each(payload_data, '$.items') WHERE json_extract(value, '$.sku') = 'A1')",
        ),
        "postgresql": (
            f"CAST({at} AS timestamptz) > '2027-01-02 12:00Z'",
            "jsonb_exists(CAST(payload_data AS jsonb), 'phone')",
            f"CAST(payload_data AS jsonb) -> 'items' @> {wanted}",
        ),
        "mysql": (
            f"CAST(replace({at}, 'Z', '') AS DATETIME(6)) > '2027-01-02 12:00'",
            "json_contains_path(CONVERT(payload_data USING utf8mb4), 'one', '$.phone')",
            f"json_contains(CONVERT(payload_data USING utf8mb4), {wanted}, '$.items')",
        ),
    }
    is_later, has_phone, has_item = plain[database]
    return {
        "as_uuid": (payload["user"].as_uuid() == UUID(int=17), f"{user} = '{UUID(int=17)}'"),
        "as_datetime": (payload["at"].as_datetime() > NOON, is_later),
        "has_key": (payload.has_key("phone"), has_phone),
        "nested contains": (payload["items"].contains([{"sku": "A1"}]), has_item),
    }


def fill(engine, rows, *, in_batches):
    metadata.create_all(engine)
    for numbers in batched(range(rows), 5000, strict=False):
        orders = [{"order_id": number % 2000, "to": f"ada{number % 50}"} for number in numbers]
        stores.localqueue(engine, name="typed").send_many(map(typed_order, numbers))
        groups = [f"ada{number * GROUPS // rows if in_batches else number % GROUPS}" for number in numbers]
        events = [(group, qstore.Event(kind="paid", data=order)) for group, order in zip(groups, orders, strict=True)]
        stores.localqueue(engine).send_many(orders)
        stores.transport(engine).publish_many(events)
        stores.localkv(engine).put_many(
            {f"order:{n}": json.dumps(o).encode() for n, o in zip(numbers, orders, strict=True)}
        )
        charge.send_many(engine, orders)
    with engine.begin() as connection:
        tables = f"TABLE {QUEUE}, {MESSAGES}, {KV}, {CALLS}, {TYPED}" if engine.name == "mysql" else ""
        connection.execute(text(f"ANALYZE {tables}"))


def ways(engine, view):
    """Return pairs of functions by name: qstore's way, and the plain one."""
    field = FIELD[engine.name]
    value = "convert_from(value, 'UTF8')" if engine.name == "postgresql" else "value"
    now = int(time.time() * 1000)
    message, published, entry, call = stores.QueueMessage, stores.TransportMessage, stores.KvEntry, tasks.Call

    def fetch(query):
        with engine.connect() as connection:
            return connection.execute(text(query) if isinstance(query, str) else query).all()

    def beside(query, plain):
        return lambda: fetch(query), lambda: fetch(plain)

    def count(model, condition, plain):
        return beside(select(func.count()).select_from(model).where(condition), plain)

    def frame(read, plain):
        return read, lambda: pd.read_sql(text(plain), engine)

    def sql_view(query, plain):
        return lambda: pd.read_sql(text(query), view.engine), lambda: pd.read_sql(text(plain), engine)

    bare = message.payload["order_id"]
    order_id = f"CAST({field('payload_data', 'order_id')} AS {'SIGNED' if engine.name == 'mysql' else 'BIGINT'})"
    ready = f"SELECT count(*) FROM {QUEUE} WHERE visible_at <= {now}"
    of_ada = f"WHERE {field('payload_data', 'data', 'to')} = 'ada7'"
    by_group = f"SELECT group_id, count(*), min(seq) FROM {MESSAGES} GROUP BY group_id"
    typed = {
        f"typed field: {name}": count(
            stores.queue("typed").Message, ours, f"SELECT count(*) FROM {TYPED} WHERE {plain}"
        )
        for name, (ours, plain) in typed_conditions(engine.name).items()
    }
    return typed | {
        "model: state": count(message, message.state == "ready", ready),
        "model: _utc": count(message, message.visible_at_utc <= datetime.now(UTC), ready),
        "model: is_expired": count(entry, entry.is_expired, f"SELECT count(*) FROM {KV} WHERE expires_at <= {now}"),
        "bare field: number": count(message, bare == 17, f"SELECT count(*) FROM {QUEUE} WHERE {order_id} = 17"),
        "bare field: sum": beside(select(func.sum(bare)), f"SELECT sum({order_id}) FROM {QUEUE}"),
        "bare field: order_by": beside(
            select(message.id).order_by(bare).limit(10), f"SELECT id FROM {QUEUE} ORDER BY {order_id} LIMIT 10"
        ),
        "bare field: group_by": beside(
            select(bare, func.count()).group_by(bare), f"SELECT {order_id}, count(*) FROM {QUEUE} GROUP BY 1"
        ),
        "bare field: in_": count(message, bare.in_([1, 2]), f"SELECT count(*) FROM {QUEUE} WHERE {order_id} IN (1, 2)"),
        "bare field: truth": count(message, bare, f"SELECT count(*) FROM {QUEUE} WHERE {order_id} <> 0"),
        "bare field: arithmetic": count(
            message, bare % 2 == 0, f"SELECT count(*) FROM {QUEUE} WHERE {order_id} % 2 = 0"
        ),
        "bare field: selected": beside(select(bare), f"SELECT {order_id} FROM {QUEUE}"),
        "model: nested field": count(
            published,
            published.payload["data"]["to"] == "ada7",
            f"SELECT count(*) FROM {MESSAGES} WHERE {field('event', 'data', 'to')} = 'ada7'",
        ),
        "model: value_json": count(
            entry, entry.value_json["to"] == "ada7", f"SELECT count(*) FROM {KV} WHERE {field(value, 'to')} = 'ada7'"
        ),
        "model: Call.arguments": count(call, call.arguments["to"] == "ada7", f"SELECT count(*) FROM {CALLS} {of_ada}"),
        "frame: queue": frame(lambda: view.queue(queue="localqueue"), f"SELECT * FROM {QUEUE}"),
        "frame: queue by field": frame(
            lambda: view.queue(queue="default", fields={"data.to": "ada7"}), f"SELECT * FROM {CALLS} {of_ada}"
        ),
        "frame: messages": frame(view.messages, f"SELECT * FROM {MESSAGES}"),
        "frame: groups": frame(view.groups, by_group),
        "frame: keys": frame(lambda: view.keys(payload="bytes"), f"SELECT * FROM {KV}"),
        "frame: calls by argument": frame(
            lambda: view.calls(arguments={"to": "ada7"}), f"SELECT * FROM {CALLS} {of_ada}"
        ),
        "SQL view: queue": sql_view(
            "SELECT count(*) FROM qstore_queue_view WHERE queue = 'localqueue' AND state = 'ready'", ready
        ),
        "SQL view: messages": sql_view("SELECT * FROM qstore_messages_view", f"SELECT * FROM {MESSAGES}"),
        "SQL view: keys": sql_view("SELECT * FROM qstore_keys_view", f"SELECT * FROM {KV}"),
        "SQL view: calls": sql_view(
            "SELECT task, count(*) FROM qstore_calls_view GROUP BY task",
            f"SELECT {field('payload_data', 'kind')}, count(*) FROM {CALLS} GROUP BY 1",
        ),
    }


def seconds(function):
    began = time.perf_counter()
    function()
    return time.perf_counter() - began


def compare(pairs, rounds, only):
    for name, sides in pairs.items():
        if re.search(only, name):
            times = [[seconds(side) for side in sides] for _ in range(rounds)]
            ours, plain = map(min, zip(*times, strict=True))
            print(f"{name:26} {ours * 1000:7.1f} ms, plain {plain * 1000:7.1f} ms: {ours / plain:5.1f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--rows", type=int, default=100_000, help="0 uses the rows of an earlier run")
    parser.add_argument("--batches", action="store_true", help="publish one group after the other, and not in turns")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="")
    options = parser.parse_args()
    engine = create_engine(options.url)
    fill(engine, options.rows, in_batches=options.batches)
    with qstore.open_view(engine) as view:
        compare(ways(engine, view), options.rounds, options.only)
    engine.dispose()


if __name__ == "__main__":
    main()
