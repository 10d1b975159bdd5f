"""A step that commits after its workflow was cancelled cancels the children that it returns."""

import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

from qstore import steps
from qstore.calls.causes import Cause
from tests.support.application import Note
from tests.support.marks import POSTGRESQL
from tests.support.workflows import state_of, step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


def shipping(app):
    @app.tasks.task(queue="reports")
    def ship() -> None:
        app.calls.append("shipped")

    return ship


def check_out(app, send):
    """Send a workflow with a refund as its undo. Its second step is `send`."""

    @app.tasks.task(atomic=False, retry_delay=0)
    def order(session: Session) -> None:
        steps.options(undo=lambda _: app.calls.append("refunded")).run("charge", lambda: 1)
        steps.run("ship", send, session)
        steps.sleep("deliver", 86_400)

    return order.send(app.engine)


@mysql_in_ci("each_app")
def test_a_refunded_order_does_not_ship(each_app):
    app = each_app
    ship = shipping(app)

    @workflow(app)
    async def order(flow):
        def send(session):
            assert app.tasks.cancel(app.engine, call)
            return [ship.send(session).ref]

        await step_with(flow, undo=lambda _: app.calls.append("refunded"))("charge", lambda: 1)
        if isinstance(flow.session, AsyncSession):
            await flow.run("ship", flow.session.run_sync, send)
        else:
            await flow.run("ship", send, flow.session)

    call = order.send(app.engine)
    app.drain(queues=["default"])
    app.drain()

    assert app.calls == ["refunded"]
    assert state_of(app, call) == "cancelled"
    assert state_of(app, "reports:1") == "cancelled"
    assert app.why_cancelled(app.tasks.status(app.engine, "reports:1")) == Cause("workflow")


@pytest.mark.parametrize("app", [POSTGRESQL], indirect=True)
def test_a_snapshot_does_not_hide_the_cancellation(app):
    ship = shipping(app)

    def send(session):
        session.scalars(select(Note)).all()
        app.tasks.cancel(app.engine, call)
        return ship.send(session)

    call = check_out(app, send)
    sessions = sessionmaker(app.engine.execution_options(isolation_level="REPEATABLE READ"))
    app.tasks.worker(sessions, queues=["default"]).drain()
    app.drain()

    assert app.calls == ["refunded"]
    assert state_of(app, call) == "cancelled"


@pytest.mark.exhaustive_if(app="postgresql")
def test_the_calls_that_are_no_children_go_on(app):
    ship = shipping(app)
    of_another = ship.send(app.engine)

    def send(session):
        app.tasks.cancel(app.engine, call)
        ship.send(session)
        return [of_another, ship.options(unique="key").send(session), ship.options(delay=60).send(session)]

    call = check_out(app, send)
    app.drain(queues=["default"])

    assert state_of(app, call) == "cancelled"
    assert [child.state for child in app.tasks.find(app.engine, queue="reports")] == ["queued"] * 4
