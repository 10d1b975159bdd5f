"""A dead call is retried while a later call of its group is parked or delayed."""

import pytest
from sqlalchemy.orm import Session

from tests.support.application import message
from tests.support.workflows import failing, state_of, workflow

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(app="postgresql")]


def orders(app, bind=None):
    return app.tasks.call_stores(bind or app.engine).queue("orders")


def send(app, body, **options):
    return workflow(app, queue="orders", **options)(body).options(group="order").send(app.engine)


def dead_charge(app):
    async def charge(flow):
        failing(app.calls, "charge", OSError())()

    sent = send(app, charge, max_attempts=1)
    app.drain()
    return sent


async def ship_when_paid(flow):
    await flow.wait("payment", "paid", 600)


WAYS = {
    "retry_all": lambda app, call: app.tasks.retry_all(app.engine, state="dead"),
    "redrive": lambda app, call: orders(app).redrive(),
}


@pytest.mark.parametrize("way", WAYS)
def test_the_retried_call_can_be_claimed_at_once(app, way):
    first = dead_charge(app)
    send(app, ship_when_paid)
    app.drain()

    WAYS[way](app, first)

    assert orders(app).claim("worker").seq == first.id


def test_the_later_call_keeps_its_wait(each_app):
    app = each_app
    calls = dead_charge(app), send(app, ship_when_paid)
    app.drain()
    orders(app).redrive()
    app.drain()
    assert [state_of(app, call) for call in calls] == ["succeeded", "queued"]

    app.tasks.signal(app.engine, "paid")
    app.drain()
    assert state_of(app, calls[1]) == "succeeded"


@pytest.mark.parametrize(("retry_delay", "sleep", "state"), [(0, 60, "succeeded"), (60, 0, "queued")])
def test_the_later_call_keeps_its_time_and_its_attempts(app, retry_delay, sleep, state):
    attempts = []

    async def ship(flow):
        failing(app.calls, "ship", OSError())()
        await flow.sleep("pack", sleep)
        attempts.append(message().attempt)

    first = dead_charge(app)
    send(app, ship, retry_delay=retry_delay)
    app.drain()
    app.clock.advance(30)
    orders(app).redrive()
    app.drain()
    assert (state_of(app, first), attempts) == (state, [])

    app.clock.advance(31)
    app.drain()
    assert (state_of(app, first), attempts) == ("succeeded", [2])


def test_a_call_that_waits_for_a_successor_of_the_dead_call_lets_it_run(app):
    @workflow(app)
    async def invoice(flow):
        app.calls.append("invoice")

    async def ship(flow):
        await flow.wait_for("invoice", successor)
        app.calls.append("ship")

    successor = invoice.options(after=[dead_charge(app)]).send(app.engine)
    send(app, ship)
    app.drain()
    orders(app).redrive()
    app.drain()

    assert app.calls == ["charge", "charge", "invoice", "ship"]


def test_a_retry_during_the_run_of_the_later_call(app):
    async def ship(flow):
        orders(app).redrive()
        await ship_when_paid(flow)

    first = dead_charge(app)
    send(app, ship)
    app.drain()

    assert state_of(app, first) == "succeeded"


def test_a_retry_that_commits_after_the_later_call_was_parked(on_server):
    app = on_server
    first = dead_charge(app)
    send(app, ship_when_paid)
    with Session(app.engine) as session, session.begin():
        orders(app, session).redrive()
        app.drain()
    app.drain()

    assert state_of(app, first) == "succeeded"
