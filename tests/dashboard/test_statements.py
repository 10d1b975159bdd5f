"""How many statements a page runs on a database with four queues."""

import pytest
from sqlalchemy import Engine, MetaData, event

import qstore
from qstore.dashboard.pages import PAGES
from tests.support.dashboard_pages import Shop, browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

MOST = 12

NEEDS_MORE = {
    "queue?name=orders&group=a": 17,
    "message?queue=mails&id=1": 20,
    "message?queue=mails&id=2": 18,
    "call?ref=mails:2": 18,
    "message?queue=orders&id=2": 23,
    "calls": 19,
    "confirm?action=cancel&queue=mails": 18,
    "dead-letters": 13,
    "keys": 13,
}
"""A comment in the code of each of these pages says why."""

ADDRESSES = [
    "./",
    "queue?name=mails",
    "queue?name=mails&state=ready&kind=welcome",
    "queue?name=orders",
    "queue?name=orders&group=a",
    "message?queue=mails&id=1",
    "message?queue=mails&id=2",
    "message?queue=orders&id=2",
    "calls",
    "calls?search=order_id%3D17&queue=mails",
    "call?ref=mails:2",
    "waiting?ref=mails:2",
    "confirm?action=cancel&queue=mails",
    "tasks",
    "task?name=placed&span=14d",
    "failures",
    "failures?error=order",
    "dead-letters",
    "dead-letters?queue=mails",
    "workers",
    "schedules",
    "limits",
    "signals",
    "keys",
    "confirm?action=redrive&queue=mails",
]


def fail(message):
    raise qstore.Reject("order 1 has no card")


def test_a_page_runs_few_statements(empty_engine):
    metadata = MetaData()
    stores = qstore.mount(
        metadata, stores=["localkv", "activity"], queues=["mails", "sms"], ordered_queues=["orders", "bills"]
    )
    metadata.create_all(empty_engine)
    stores.localkv(empty_engine).put("a", b"1")
    for name in ("mails", "sms"):
        queue = stores.localqueue(empty_engine, name=name)
        queue.send({"kind": "welcome"})
        qstore.Worker(queue, fail).drain()
        queue.send({"kind": "welcome"})
        queue.send({"kind": "welcome"}, delay=3600)
    for name in ("orders", "bills"):
        transport = stores.transport(empty_engine, name=name)
        transport.publish("a", qstore.Event(kind="placed"))
        qstore.Worker(transport, fail).drain()
        transport.publish("a", qstore.Event(kind="paid"))
    statements, counts = [], {}
    event.listen(empty_engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    with browsing(empty_engine) as visit:
        assert len(visit("failures").ids) == 4
        for address in ADDRESSES:
            visit(address)  # the first visit looks at the schema
            statements.clear()
            visit(address)
            # The statements that turn PostgreSQL's JIT compiler off and on read no table.
            counts[address] = len([statement for statement in statements if "set_config('jit'" not in statement])
    assert {address.partition("?")[0].removeprefix("./") for address in counts} == set(PAGES)
    assert {address: count for address, count in counts.items() if count > NEEDS_MORE.get(address, MOST)} == {}


def test_the_files_of_a_directory_are_inspected_once(queue, tmp_path):
    statements = []

    def note(*call):
        statements.append(call[2])

    with browsing(tmp_path) as visit:
        visit("./")
        event.listen(Engine, "before_cursor_execute", note)
        try:
            visit("./")
        finally:
            event.remove(Engine, "before_cursor_execute", note)
    assert 0 < len(statements) <= MOST


def test_a_page_notices_a_changed_column(empty_engine):
    shop = Shop(empty_engine)
    shop.add_failures(1, "Timeout")
    with browsing(empty_engine) as visit:
        for old, new, ids in (("error", "other", []), ("other", "error", [1])):
            visit("failures")
            with empty_engine.begin() as connection:
                connection.exec_driver_sql(f"ALTER TABLE qstore_activity_attempts RENAME COLUMN {old} TO {new}")
            assert visit("failures").ids == ids
