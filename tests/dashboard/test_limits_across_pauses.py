"""The page Limits during and after a pause. The first call in line is the oldest, whenever it was parked."""

import re
from importlib import import_module

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.explore.doctor import examine
from tests.support.dashboard_pages import browsing
from tests.support.databases import for_worker
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

on_sqlite = pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)


class Gateway:
    """Three tasks in two queues share a limit, which lets one call of each customer start in a week."""

    def __init__(self, engine):
        metadata = MetaData()
        self.engine = engine
        self.tasks = qstore.Tasks(metadata, queues=["default", "urgent"])
        limit = qstore.Limit(rate=1, period=7 * 86400, by="customer", name="gateway")

        def contact(customer: str) -> None: ...

        self.mail = self.tasks.task(name="mail", limit=limit)(contact)
        self.text = self.tasks.task(name="text", limit=limit)(contact)
        self.ring = self.tasks.task(name="ring", limit=limit, queue="urgent")(contact)
        metadata.create_all(engine)
        self.worker = self.tasks.worker(sessionmaker(for_worker(engine)))

    def use_up(self, *customers):
        for customer in customers:
            self.text.send(self.engine, customer)
        self.worker.drain()

    def send(self, task, customer, *, minutes_ago=0):
        call = task.send(self.engine, customer)
        queue = call.ref.partition(":")[0]
        earlier = f"enqueued_at = enqueued_at - {minutes_ago * 60_000}"
        self.execute(f"UPDATE qstore_{queue}_localqueue_messages SET {earlier} WHERE id = {call.id}")
        return call

    def pause_and_resume_mail(self, customer):
        """Workers take the calls of a paused task from their limit when they meet a new call with the same key."""
        self.worker.drain()
        self.tasks.pause(self.engine, self.mail)
        self.send(self.mail, customer)
        self.worker.drain()
        self.tasks.resume(self.engine, self.mail)
        self.worker.drain()
        # On a quick machine, the calls could have been parked again in the millisecond of the others.
        self.execute("UPDATE qstore_activity_parked SET witness = witness - 1000 WHERE kind <> 'mail'")

    def execute(self, statement):
        with self.engine.begin() as connection:
            connection.exec_driver_sql(statement)


def customers_on(page):
    return re.findall(r"customer (\w+) All its queued calls", page.text)


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_the_oldest_call_is_first_in_line_after_a_pause_of_its_task(empty_engine):
    gateway = Gateway(empty_engine)
    gateway.use_up("ada")
    oldest = gateway.send(gateway.mail, "ada", minutes_ago=13 * 60)
    gateway.send(gateway.text, "ada")
    gateway.send(gateway.ring, "ada")

    gateway.pause_and_resume_mail("ada")

    with browsing(empty_engine) as visit:
        assert f"0 4 13 h ago {oldest.ref} mail, ring, text" in visit("limits").text
    with qstore.open_view(empty_engine) as view:
        [row] = view.activity.limits()
    assert row["first_call"] == oldest.ref


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_no_call_of_a_paused_task_waits_under_a_key(empty_engine):
    gateway = Gateway(empty_engine)
    gateway.use_up("ada", "bob", "eve")
    gateway.send(gateway.mail, "ada")
    gateway.send(gateway.mail, "bob")
    gateway.send(gateway.text, "eve")
    gateway.worker.drain()

    gateway.tasks.pause(empty_engine, gateway.mail)
    gateway.send(gateway.mail, "bob")
    gateway.worker.drain()

    with browsing(empty_engine) as visit:
        assert customers_on(visit("limits")) == ["eve"]
    with qstore.open_view(empty_engine) as view:
        assert [row["key"] for row in view.activity.limits()] == ["eve"]
        assert view.browse.counts("default")[0].limited.value == 1


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_a_woken_call_stays_in_line_while_its_queue_is_paused(empty_engine):
    gateway = Gateway(empty_engine)
    gateway.use_up("ada")
    cancelled, first, _ = [gateway.send(gateway.mail, "ada") for _ in range(3)]
    gateway.worker.drain()
    gateway.tasks.repository(empty_engine, "default").pause()

    gateway.execute(f"UPDATE qstore_activity_parked SET until = 1 WHERE message_id <= {first.id}")
    gateway.tasks.cancel(empty_engine, cancelled.ref)

    with qstore.open_view(empty_engine) as view:
        [row] = view.activity.limits()
        [counts] = view.browse.counts("default")
    assert row["waiting"] == 2
    assert row["first_call"] == first.ref
    assert counts.limited.value == 1


@on_sqlite
@pytest.mark.parametrize("paused", ["queue", "task"])
def test_doctor_does_not_blame_a_limit_for_a_pause(empty_engine, paused):
    gateway = Gateway(empty_engine)
    gateway.use_up("ada")
    gateway.send(gateway.mail, "ada")
    gateway.worker.drain()
    gateway.execute("UPDATE qstore_activity_parked SET witness = witness - 7200000")
    assert "limit" in [problem.kind for problem in examine(empty_engine)]

    if paused == "queue":
        gateway.tasks.repository(empty_engine, "default").pause()
    else:
        gateway.tasks.pause(empty_engine, gateway.mail)

    assert "limit" not in [problem.kind for problem in examine(empty_engine)]


@on_sqlite
def test_the_keys_are_sorted_by_the_send_of_their_first_call(empty_engine, monkeypatch):
    limits_page = import_module("qstore.dashboard.pages.limits")
    monkeypatch.setattr(limits_page, "MOST_KEYS", 2)
    gateway = Gateway(empty_engine)
    gateway.use_up("zoe", "eve", "bob", "ada")
    gateway.send(gateway.mail, "zoe", minutes_ago=40)
    gateway.send(gateway.text, "eve", minutes_ago=20)
    gateway.send(gateway.text, "ada", minutes_ago=10)
    gateway.send(gateway.ring, "bob", minutes_ago=30)

    gateway.pause_and_resume_mail("zoe")

    with browsing(empty_engine) as visit:
        page = visit("limits")
        assert customers_on(page) == ["zoe", "bob"]
        assert customers_on(visit(page.link("Show more"))) == ["zoe", "bob", "eve", "ada"]
        monkeypatch.setattr(limits_page, "CAP", 1)
        assert customers_on(visit("limits")) == ["zoe", "bob"]


@on_sqlite
def test_a_paused_queue_has_a_notice_with_a_button_that_resumes_it(empty_engine):
    gateway = Gateway(empty_engine)
    gateway.use_up("ada")
    gateway.send(gateway.mail, "ada")
    gateway.worker.drain()
    gateway.tasks.repository(empty_engine, "default").pause("the gateway is down")

    with browsing(empty_engine, "read") as visit:
        assert visit("limits").forms == []
    with browsing(empty_engine) as visit:
        page = visit("limits")
        assert "The queue default was paused" in page.text
        assert "the gateway is down" in page.text
        assert "was paused" not in visit("limits?queue=urgent").text
        [resume] = page.forms
        page = visit(resume, "POST")
    assert "Resumed the queue." in page.text
    assert "0 running, 1 waiting" in page.text
    assert "was paused" not in page.text
