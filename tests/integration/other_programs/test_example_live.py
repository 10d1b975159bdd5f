"""The page of `examples/orders` that shows orders as they are charged, in Chromium."""

import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import MetaData, create_engine, text

pytest.importorskip("playwright", reason="the extra test-all contains it")

from playwright.sync_api import expect, sync_playwright

from qstore import Event, mount
from tests.integration.example_shop import DEADLINE, Shop
from tests.support.chromium import CHROMIUM, OFFLINE
from tests.support.conditions import wait_until
from tests.support.situations import disposed

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not on PATH")]

CUSTOMER = "<b>ada</b>"

STORES = mount(MetaData(), queues=["reports"], ordered_queues=["orders"])


@pytest.fixture
def shop(tmp_path):
    with Shop(tmp_path) as shop:
        yield shop


@pytest.fixture
def page():
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM, args=OFFLINE) as browser:
        yield browser.new_page()


def charge(shop, order_id):
    """Place an order without the server, and wait until the worker has charged it."""
    with disposed(create_engine(f"sqlite:///{shop.path}")) as engine, engine.begin() as connection:
        connection.execute(text("INSERT INTO orders VALUES (:id, :name, 40)"), {"id": order_id, "name": CUSTOMER})
        call = Event(kind="charge", data={"customer": CUSTOMER, "order_id": order_id, "cents": 40})
        STORES.transport(connection, name="orders").publish(CUSTOMER, call)
    wait_until(shop.drained)


def expect_orders(page, order_ids):
    texts = [f"{order_id}: {CUSTOMER}, 40 cents" for order_id in reversed(order_ids)]
    expect(page.get_by_role("listitem")).to_have_text(texts, timeout=1000 * DEADLINE)


def expire_entry(shop, order_id):
    with closing(sqlite3.connect(shop.path, timeout=DEADLINE)) as connection, connection:
        found = "key LIKE 'qstore:entry:%' AND json_extract(CAST(value AS TEXT), '$.id') = ?"
        assert connection.execute(f"DELETE FROM qstore_localkv_kv WHERE {found}", [order_id]).rowcount == 1


def test_the_page_misses_no_order_while_its_server_is_restarted(shop, page):
    loads = []
    page.on("load", loads.append)
    server = shop.start_server("shop.api:app")
    shop.start_worker()
    charge(shop, "a")
    page.goto(f"http://127.0.0.1:{shop.listener.getsockname()[1]}/live")
    expect_orders(page, "a")
    charge(shop, "b")
    expect_orders(page, "ab")

    shop.kill(server)
    charge(shop, "c")
    expire_entry(shop, "b")  # the page has this entry, and so does not ask for it again
    server = shop.start_server("shop.async_api:app")
    expect_orders(page, "abc")
    assert len(loads) == 1

    shop.kill(server)
    charge(shop, "d")
    expire_entry(shop, "d")
    shop.start_server("shop.api:app")
    expect_orders(page, "abcd")
    assert len(loads) == 2
