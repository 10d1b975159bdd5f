"""The application in `examples/orders`, with a server and a worker as separate processes that are killed."""

import json
import os
import signal
import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count, cycle
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, select, text

import qstore
from qstore import Lease, Tasks, TransportRepository
from qstore.mounting import mount
from qstore.write_session import write_session
from tests.integration.example_shop import DEADLINE, Shop
from tests.support.conditions import wait_until
from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow


SERVERS = ("shop.api:app", "shop.async_api:app")


CLIENTS = 3


ORDERS = 20
"""Minimum number of orders between two kills of the server."""


STORES = mount(MetaData(), queues=["reports"], ordered_queues=["orders"])


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with Shop(tmp_path) as shop:
        yield shop


@pytest.fixture
def engine(shop: Shop) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{shop.path}")
    yield engine
    engine.dispose()


def _ask(client: HTTPConnection, method: str, path: str, body: object = None, key: str = "") -> tuple[int, Any]:
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    client.request(method, path, json.dumps(body), headers)
    with client.getresponse() as response:
        return response.status, json.load(response)


def _call(task: str, **arguments: Any) -> qstore.Event:
    return qstore.Event(kind=task, data=arguments)


class Customer:
    """Client that places one order after the other. It repeats a request until it gets an answer."""

    def __init__(self, shop: Shop, name: str) -> None:
        self.shop = shop
        self.name = name
        self.placed: list[str] = []
        self.cut = 0
        self.waits = False

    def shops(self, enough: Event) -> None:
        with closing(self.shop.client()) as client:
            for n in count():
                if enough.is_set():
                    return
                order_id = f"{self.name}-{n}"
                order = {"customer": f"{self.name}-{n % 2}", "cents": n + 1}
                assert self.answer(client, "POST", "/orders", order, order_id)["id"] == order_id
                self.placed.append(order_id)
                if n % 5 == 4:
                    assert self.answer(client, "POST", "/orders", order, order_id)["id"] == order_id
                while n % 30 == 29 and not self.answer(client, "GET", f"/orders/{order_id}")["charged"]:
                    time.sleep(0.01)

    def answer(self, client: HTTPConnection, method: str, path: str, body: object = None, key: str = "") -> Any:
        while not self.shop.closed.is_set():
            self.waits = method == "POST"
            try:
                status, answer = _ask(client, method, path, body, key)
            except OSError, HTTPException:
                client.close()
                self.cut += 1
                continue
            finally:
                self.waits = False
            if status != 503:
                assert status == (201 if method == "POST" else 200), answer
                return answer
        raise AssertionError("the shop closed before it answered")


def _kill_in_mid_work(shop: Shop, process: subprocess.Popen[bytes], at_work: Callable[[], bool]) -> None:
    """Kill the process while it is working.

    Stops the process to check this. If it is not working, lets it continue and tries again.
    """

    def killed() -> bool:
        assert process.poll() is None, shop.log.read_text()
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        with suppress(sqlite3.OperationalError):  # the process was stopped while it had a lock that readers need
            if at_work():
                shop.kill(process)
                return True
        process.send_signal(signal.SIGCONT)
        return False

    wait_until(killed)


def _kill_server(shop: Shop, server: subprocess.Popen[bytes], customers: dict[Customer, Future[None]]) -> None:
    """Kill the server after it has accepted some orders, while a customer is waiting for an answer."""
    goal = shop.count("orders") + ORDERS

    def at_work() -> bool:
        for shopping in customers.values():
            if shopping.done():
                shopping.result()  # raises the error of the customer
        time.sleep(0.003)  # wait for an answer that was sent before the process was stopped
        return shop.count("orders", wait=0) >= goal and any(customer.waits for customer in customers)

    _kill_in_mid_work(shop, server, at_work)


def _kill_worker(shop: Shop, worker: subprocess.Popen[bytes], transport: TransportRepository[qstore.Event]) -> None:
    """Kill the worker while it has a message. Then release the message, as an operator can do."""
    held = f"SELECT seq FROM qstore_orders_transport_messages WHERE locked_by LIKE '%-{worker.pid}-%'"
    _kill_in_mid_work(shop, worker, lambda: bool(shop.rows(held, wait=0)))
    for (seq,) in shop.rows(held):
        transport.release(seq)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kills", [4, exhaustive(20)])
def test_orders_are_charged_exactly_once_although_server_and_worker_are_killed(
    shop: Shop, engine: Engine, kills: int
) -> None:
    enough, servers = Event(), cycle(SERVERS)
    transport = STORES.transport(engine, name="orders")
    with ThreadPoolExecutor(CLIENTS) as threads:
        server, worker = shop.start_server(next(servers)), shop.start_worker()
        new = [Customer(shop, f"customer-{n}") for n in range(CLIENTS)]
        customers = {each: threads.submit(each.shops, enough) for each in new}
        try:
            for _ in range(kills // 2):
                _kill_server(shop, server, customers)
                server = shop.start_server(next(servers))
                _kill_worker(shop, worker, transport)
                worker = shop.start_worker()
        finally:  # otherwise a failure would wait for the customers forever
            enough.set()
        for shopping in customers.values():
            shopping.result(DEADLINE)
        wait_until(shop.drained)

    assert sum(customer.cut for customer in customers) >= kills // 2
    orders = shop.rows("SELECT id, cents FROM orders ORDER BY id")
    assert [order_id for order_id, _ in orders] == sorted(each for customer in customers for each in customer.placed)
    assert shop.rows("SELECT order_id, cents FROM charges ORDER BY order_id") == orders
    assert shop.rows("SELECT seq FROM sqlite_sequence WHERE name = 'qstore_orders_transport_messages'") == [
        (len(orders),)
    ]
    assert shop.count("qstore_orders_transport_groups") == 0
    assert shop.rows("PRAGMA integrity_check") == [("ok",)]
    assert shop.rows("PRAGMA foreign_key_check") == []
    in_order = "SELECT customer, orders.rowid FROM charges JOIN orders ON orders.id = order_id ORDER BY customer, "
    assert shop.rows(in_order + "charges.id") == shop.rows(in_order + "orders.rowid")


def test_a_worker_that_has_lost_its_lease_charges_nothing(shop: Shop, engine: Engine) -> None:
    message = STORES.queue("orders").Message
    placed = count()
    taken: list[tuple[Lease[qstore.Event], str]] = []

    def took_one() -> bool:
        """Claim a message that the worker has claimed but not charged yet. If the worker has none, publish more."""
        with write_session(engine) as session:
            transport = STORES.transport(session, name="orders", clock=lambda: time.time() + 3600)
            held = select(message.seq).where(message.locked_by.is_not(None))
            if session.scalar(held) is not None:
                lease = transport.claim("another", 1)
                assert lease is not None
                taken.append((lease, str(lease.event.data["order_id"])))
                return True
            if session.scalar(select(message.seq).limit(1)) is not None:
                return False  # the worker claims one of them soon
            for order_id, _ in zip(map("order-{}".format, placed), range(20), strict=False):
                session.execute(text("INSERT INTO orders VALUES (:id, 'ada', 1)"), {"id": order_id})
                transport.publish("ada", _call("charge", customer="ada", order_id=order_id, cents=1))
        return False

    shop.start_worker()
    wait_until(took_one)
    [(lease, order_id)] = taken
    wait_until(lambda: "was lost" in shop.log.read_text())
    assert shop.rows(f"SELECT * FROM charges WHERE order_id = '{order_id}'") == []
    STORES.transport(engine, name="orders").nack(lease)
    wait_until(shop.drained)
    assert shop.rows("SELECT order_id FROM charges ORDER BY 1") == shop.rows("SELECT id FROM orders ORDER BY 1")


def test_the_balance_is_the_sum_of_the_charges(shop: Shop, engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO orders VALUES ('a', 'ada', 30), ('b', 'ada', 12)"))
        connection.execute(text("INSERT INTO charges (order_id, cents) SELECT id, cents FROM orders"))
        STORES.localqueue(connection, name="reports").send({"kind": "record_balance", "data": {}})
    shop.start_worker()
    wait_until(lambda: shop.count("balances") > 0)
    assert shop.rows("SELECT DISTINCT cents FROM balances") == [(42,)]


@pytest.mark.parametrize("server", SERVERS)
def test_an_order_and_its_event_are_committed_together_or_not_at_all(shop: Shop, server: str) -> None:
    shop.start_server(server)
    ada = {"customer": "ada", "cents": 4000}
    with closing(shop.client()) as client:
        first = _ask(client, "POST", "/orders", ada, "order-17")
        assert first == (201, {"id": "order-17", **ada, "charged": False})
        assert _ask(client, "POST", "/orders", ada, "order-17") == first
        assert _ask(client, "POST", "/orders", {**ada, "cents": 1}, "order-17")[0] == 409
        assert _ask(client, "POST", "/orders", {**ada, "customer": "a\0da"}, "order-18")[0] == 422
        assert _ask(client, "POST", "/orders", ada, "no key:")[0] == 422
        status, second = _ask(client, "POST", "/orders", ada)
        assert status == 201
        assert _ask(client, "GET", f"/orders/{second['id']}") == (200, second)
        assert _ask(client, "GET", "/orders/order-18")[0] == 404
    assert shop.rows("SELECT id FROM orders ORDER BY rowid") == [("order-17",), (second["id"],)]
    published = (
        "SELECT group_id, json_extract(event, '$.data.order_id') FROM qstore_orders_transport_messages ORDER BY seq"
    )
    assert shop.rows(published) == [("ada", "order-17"), ("ada", second["id"])]


def _visit(shop: Shop, method: str, path: str) -> tuple[int, str]:
    """Return the status, and the address of a redirect or else the body."""
    with closing(shop.client()) as client:
        client.request(method, path)
        with client.getresponse() as response:
            return response.status, response.getheader("Location") or response.read().decode()


@pytest.mark.exhaustive_if(server="shop.api:app")
@pytest.mark.parametrize("server", SERVERS)
def test_an_export_shows_its_progress_and_can_be_cancelled(shop: Shop, engine: Engine, server: str) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO orders VALUES (:id, 'ada', 1)"), [{"id": n} for n in range(1000)])
    shop.start_server(server)
    assert 'action="/exports"' in _visit(shop, "GET", "/exports")[1]
    _, long = _visit(shop, "POST", "/exports")
    assert "is queued" in _visit(shop, "GET", long)[1]
    shop.start_worker()
    wait_until(lambda: 'max="1000"' in _visit(shop, "GET", long)[1])
    assert f'action="{long}/cancel"' in _visit(shop, "GET", long)[1]
    assert _visit(shop, "POST", f"{long}/cancel") == (303, long)
    assert "is cancelled" in _visit(shop, "GET", long)[1]
    assert _visit(shop, "GET", f"{long}/orders.json")[0] == 404

    with engine.begin() as connection:
        connection.execute(text("DELETE FROM orders WHERE id <> '7'"))
    _, short = _visit(shop, "POST", "/exports")
    wait_until(lambda: "is ready" in _visit(shop, "GET", short)[1])  # the only thread of the queue is free again
    _visit(shop, "POST", f"{short}/cancel")
    exported = json.loads(_visit(shop, "GET", f"{short}/orders.json")[1])
    assert exported == [{"id": "7", "customer": "ada", "cents": 1, "charged": False}]


def test_an_order_waits_for_its_transfer_although_the_worker_is_killed(shop: Shop) -> None:
    shop.start_server(SERVERS[0])
    worker = shop.start_worker()
    with closing(shop.client()) as client:
        _, order = _ask(client, "POST", "/transfers", {"customer": "ada", "cents": 4000})
    wait_until(lambda: shop.count("qstore_activity_parked") == 1)
    shop.kill(worker)
    assert shop.count("charges") == 0
    assert _visit(shop, "POST", "/transfers/unknown/paid")[0] == 404
    for _ in range(2):
        assert _visit(shop, "POST", f"/transfers/{order['id']}/paid")[0] == 204
    shop.start_worker()
    wait_until(lambda: shop.count("qstore_reports_localqueue_messages") == 0)
    assert shop.rows("SELECT order_id, cents FROM charges") == [(order["id"], 4000)]


def test_one_workflow_compensates_and_another_waits_for_its_children(shop: Shop, engine: Engine) -> None:
    shop.start_server(SERVERS[0])
    shop.start_worker()
    with closing(shop.client()) as client:

        def run(path: str) -> Any:
            ref = _ask(client, "POST", f"/workflows/{path}")[1]["ref"]
            wait_until(lambda: _ask(client, "GET", f"/workflows/{ref}")[1]["state"] not in ("queued", "running"))
            return _ask(client, "GET", f"/workflows/{ref}")[1]

        for customer in ("ada", "bob"):
            _ask(client, "POST", "/orders", {"customer": customer, "cents": 1000}, customer)
        wait_until(lambda: shop.count("charges") == 2)
        shipped, refunded, closed = map(run, ("express/ada?city=Berlin", "express/bob?city=Ulm", "close-month"))

    assert (shipped["state"], refunded["state"], closed["state"]) == ("succeeded", "dead", "succeeded")
    assert "no courier delivers to Ulm" in refunded["steps"]["book a courier"]
    assert list(closed["steps"]) == ["send statements", "statements", "record the balance"]
    assert shop.rows("SELECT order_id, sum(cents) FROM charges GROUP BY 1 ORDER BY 1") == [("ada", 1900), ("bob", 1000)]
    assert shop.rows("SELECT cents FROM balances") == [(2900,)]
    tasks = Tasks(MetaData(), queues=["reports"])
    wait_until(lambda: bool(tasks.find(engine, task="announce_refund", state="succeeded")))
    assert [call.arguments for call in tasks.find(engine, task="announce_refund")] == [
        {"order_id": "bob", "cents": -900}
    ]


def test_the_pages_of_exports_do_not_reach_other_calls(shop: Shop, engine: Engine) -> None:
    seq = STORES.transport(engine, name="orders").publish("ada", _call("charge", customer="ada", order_id="a", cents=1))
    shop.start_server(SERVERS[0])
    for ref in (f"orders:{seq}", "reports:99", "nonsense"):
        assert _visit(shop, "GET", f"/exports/{ref}")[0] == 404
        assert _visit(shop, "GET", f"/exports/{ref}/orders.json")[0] == 404
        assert _visit(shop, "POST", f"/exports/{ref}/cancel")[0] == 404
    assert not shop.drained()


def test_the_revision_of_the_application_creates_and_drops_the_stores(shop: Shop) -> None:
    there = shop.rows("SELECT name, sql FROM sqlite_master ORDER BY name")
    assert ("qstore_orders_transport_messages",) in shop.rows("SELECT name FROM sqlite_master")
    shop.run("alembic", "check")
    shop.run("alembic", "downgrade", "base")
    remaining = "SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite%'"
    assert shop.rows(remaining) == [("alembic_version",)]
    shop.run("shop.migrate")
    assert shop.rows("SELECT name, sql FROM sqlite_master ORDER BY name") == there
