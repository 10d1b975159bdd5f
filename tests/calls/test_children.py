"""A cancelled workflow takes with it its own calls that it waits for, or that a step has returned to start at once."""

import time
from datetime import UTC, datetime

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from qstore.calls.causes import Cause
from tests.calls.commands import command
from tests.calls.trips import Trips
from tests.support.application import only_sqlite
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


class Orders:
    """`place` starts a workflow that sends the calls of its `senders`, and waits. No child ends by itself."""

    def __init__(self, app):
        self.app = app
        self.children = []
        self.refunds = []

        @app.task(queue="reports")
        def charge() -> None:
            raise qstore.Retry(86_400)

        self.charge = charge

    def place(self, *senders, waits=True, also_for=(), has_undo=False):
        def fulfil(session: Session) -> None:
            if has_undo:
                steps.options(undo=self.refunds.append).run("reserve", lambda: "reservation")
            self.children = [steps.run(f"send {n}", sender.send, session) for n, sender in enumerate(senders)]
            if not waits:
                steps.sleep("pack", 86_400)
            steps.wait_for("charged", [*self.children, *also_for])

        sent = self.app.tasks.task(atomic=False)(fulfil).send(self.app.engine)
        self.app.drain(queues=["default"])  # the workflow waits before a child of another queue starts
        self.settle()
        return sent

    def settle(self):
        while self.app.drain():
            pass

    def state(self, call):
        return self.app.tasks.status(self.app.engine, call).state


@pytest.fixture
def orders(app):
    return Orders(app)


@mysql_in_ci("app")
@pytest.mark.parametrize("has_undo", [False, True])
def test_the_awaited_children_are_cancelled_in_each_kind_of_queue(app, orders, has_undo):
    @app.task(max_attempts=1)
    def decline() -> None:
        raise qstore.Reject("declined")

    ordered = orders.charge.options(queue="orders", group="ada")
    workflow = orders.place(orders.charge, ordered, decline, has_undo=has_undo)

    assert app.tasks.cancel(app.engine, workflow)

    assert [orders.state(child) for child in orders.children] == ["cancelled"] * 3
    assert app.why_cancelled(orders.children[0]) == Cause("workflow")
    orders.settle()
    assert orders.state(workflow) == "cancelled"
    assert orders.refunds == ["reservation"] * has_undo


def test_a_rollback_restores_the_children(app, orders):
    workflow = orders.place(orders.charge)
    with app.sessions() as session:
        app.tasks.cancel(session, workflow)
        assert app.tasks.status(session, orders.children[0]).state == "cancelled"
    assert orders.state(orders.children[0]) == "queued"


def test_a_child_runs_its_undos_and_takes_its_own_children_with_it(app, orders):
    app.clock.advance(time.time() - app.clock() + 600)  # what a command makes due by the real time must be due
    grandchildren = []

    @app.task(atomic=False)
    def pay(session: Session) -> None:
        steps.options(undo=orders.refunds.append).run("voucher", lambda: "voucher")
        grandchildren[:] = [steps.run("charge", orders.charge.send, session)]
        steps.wait_for("charged", grandchildren)

    workflow = orders.place(pay)
    said = command(app, f"cancel {workflow.ref}").stderr
    orders.settle()

    [child], [grandchild] = orders.children, grandchildren
    assert f"2 child calls will be cancelled too: {child.ref}, {grandchild.ref}." in said
    assert f"A worker will run these pending undos: 'voucher' of {child.ref}." in said
    assert orders.state(child) == "cancelled"
    assert orders.state(grandchild) == "cancelled"
    assert orders.refunds == ["voucher"]


def sent_in_step(app, function, *, fails=False):
    """Start a workflow whose step calls a function with the session. It then sleeps or fails."""

    @app.task(atomic=False)
    def fulfil(session: Session) -> None:
        steps.run("send", function, session)
        if fails:
            raise qstore.Reject("sold out")
        steps.sleep("pack", 86_400)

    workflow = fulfil.send(app.engine)
    app.drain(queues=["default"])
    return workflow


def states_of_charges(app):
    return [call.state for call in app.tasks.find(app.engine, queue="reports")]


@mysql_in_ci("app")
@pytest.mark.parametrize("form", ["call", "list", "tuple", "ref", "dict"])
def test_a_call_that_a_step_has_returned_is_cancelled_before_any_wait(app, orders, form):
    send = orders.charge.send

    def typed(session) -> tuple[qstore.Sent, int]:
        return send(session), 7

    functions = {
        "call": send,
        "list": lambda session: [send(session)],
        "tuple": typed,
        "ref": lambda session: send(session).ref,
        "dict": lambda session: {"charge": send(session).ref},
    }
    workflow = sent_in_step(app, functions[form])
    assert "1 child call will be cancelled too: reports:1." in command(app, f"cancel {workflow.ref}").stderr
    assert states_of_charges(app) == ["cancelled"]


@pytest.mark.parametrize("how", ["delay", "at", "after", "unique", "send_on_commit", "not returned", "of another"])
def test_other_calls_of_a_step_go_on(app, orders, how):
    first = orders.charge.send(app.engine)
    options = {"delay": 60, "at": datetime(2100, 1, 1, tzinfo=UTC), "after": first, "unique": "key"}

    def send(session):
        if how in options:
            return orders.charge.options(**{how: options[how]}).send(session)
        if how == "send_on_commit":
            return orders.charge.send_on_commit(session)
        orders.charge.send(session)
        return first.ref if how == "of another" else None

    workflow = sent_in_step(app, send)
    assert command(app, f"cancel {workflow.ref}").stderr == ""
    assert states_of_charges(app) == ["queued", "queued"]


def test_giving_up_a_dead_workflow_leaves_the_refund_that_it_has_sent(app, orders):
    workflow = sent_in_step(app, orders.charge.send, fails=True)
    assert command(app, f"cancel {workflow.ref}").stderr == ""
    assert orders.state(workflow) == "cancelled"
    assert states_of_charges(app) == ["queued"]


@only_sqlite
def test_a_call_that_the_workflow_only_waits_for_goes_on(app, orders):
    import_of_prices = orders.charge.send(app.engine)
    workflow = orders.place(also_for=[import_of_prices])
    assert command(app, f"cancel {workflow.ref}").stderr == ""
    assert orders.state(import_of_prices) == "queued"


@only_sqlite
def test_a_child_with_a_unique_key_goes_on(app, orders):
    workflow = orders.place(orders.charge.options(unique="shared", delay=3600))
    assert command(app, f"cancel {workflow.ref}").stderr == ""
    assert orders.state(orders.children[0]) == "queued"


def test_a_child_that_has_died_in_its_undos_keeps_them(app, orders):
    trips = Trips(app)
    trips.broken = {"hotel", "unbook"}
    workflow = orders.place(trips.trip)
    [child] = orders.children

    assert command(app, f"cancel {workflow.ref}").stderr == ""

    assert app.tasks.retry(app.engine, child)
    assert trips.work() == ["unbook"]


def test_a_child_that_cancels_its_workflow_commits_its_work(app, orders):
    @app.task(queue="reports")
    def check_for_fraud(session: Session) -> None:
        assert app.tasks.cancel(session, "default:1")

    workflow = orders.place(check_for_fraud, orders.charge)

    assert orders.state(workflow) == "cancelled"
    assert [orders.state(child) for child in orders.children] == ["succeeded", "cancelled"]


@only_sqlite
def test_a_child_counts_only_if_it_was_chosen_too(app, orders):
    workflow = orders.place(orders.charge, orders.charge)
    assert command(app, f"cancel {workflow.ref} {orders.children[0].ref}").stdout == "2 calls cancelled\n"


@only_sqlite
def test_the_waiters_of_a_child_are_announced(app, orders):
    workflow = orders.place(orders.charge)
    receipt = app.recorder().options(after=orders.children).send(app.engine)
    assert f"1 waiting call will be cancelled too: {receipt.ref}." in command(app, f"cancel {workflow.ref}").stderr
    orders.settle()
    assert orders.state(receipt) == "cancelled"
