"""What the shop does in the background."""

import logging
import time
from datetime import timedelta

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from qstore import current_message, steps
from shop.answers import OrderShown
from shop.database import engine
from shop.models import Balance, Charge, Order, tasks

__all__ = ["charge", "close_month", "collect_transfer", "export_orders", "record_balance", "ship_express", "tasks"]

logger = logging.getLogger(__name__)

EXPRESS_CENTS = 900

COURIER_CITIES = ("Berlin", "Hamburg")

charged_orders = tasks.stores.localkv(engine).topic("charged", OrderShown)


def show_live(session: Session, order_id: str) -> None:
    """Publish an order to the open pages of `/live`. They get it only if the session commits."""
    order = session.get_one(Order, order_id)
    charged_orders.within(session).publish(OrderShown.of(order))


@tasks.task(queue="orders", group="customer", max_attempts=20, retry_delay=5)
def charge(session: Session, customer: str, order_id: str, cents: int) -> None:
    """Charge an order exactly once. The orders of a customer are charged one after the other."""
    logger.info("charging %r for the order %s", customer, order_id)
    session.add(Charge(order_id=order_id, cents=cents))
    show_live(session, order_id)


@tasks.task(queue="reports", atomic=False)
def collect_transfer(session: Session, order_id: str, cents: int) -> None:
    """Book a transfer when the bank reports it. After two weeks without one, the call becomes a dead letter."""
    steps.run("invoice", logger.info, "sending the invoice for the order %s", order_id)
    steps.wait("payment", f"paid:{order_id}", timeout=timedelta(days=14))
    session.add(Charge(order_id=order_id, cents=cents))  # commits with the ack, so exactly once
    show_live(session, order_id)


class NoCourierError(Exception):
    """The courier does not deliver to a city."""


def book_courier(order_id: str, city: str) -> str:
    """Stand in for a request to the courier's API. Returns the tracking number."""
    if city not in COURIER_CITIES:
        raise NoCourierError(f"no courier delivers to {city}")
    return f"EX-{order_id}"


def add_charge(session: Session, order_id: str, cents: int) -> None:
    """Charge an amount, or refund a negative one."""
    session.add(Charge(order_id=order_id, cents=cents))


@tasks.task(queue="reports", atomic=False)
def ship_express(session: Session, order_id: str, city: str) -> None:
    """Charge the express fee and book a courier. Without a courier, an undo refunds the fee."""

    def refund(_: None) -> None:
        add_charge(session, order_id, -EXPRESS_CENTS)

    steps.options(undo=refund).run("charge the fee", add_charge, session, order_id, EXPRESS_CENTS)
    tracking = steps.options(retry_on=ConnectionError).run("book a courier", book_courier, order_id, city)
    steps.run("tell the customer", logger.info, "the order %s has the tracking number %s", order_id, tracking)


@tasks.on(Charge, created=True, where=Charge.cents < 0)
@tasks.task(queue="reports")
def announce_refund(order_id: str, cents: int) -> None:
    """Tell the customer about a refund. The commit of the negative charge sends this call."""
    logger.info("announcing a refund of %d cents for the order %s", -cents, order_id)


@tasks.task(queue="reports")
def send_statement(session: Session, customer: str) -> None:
    """Tell a customer the sum of their charges."""
    cents = session.scalar(select(func.sum(Charge.cents)).join(Order).where(Order.customer == customer))
    logger.info("sending %r a statement of %d cents", customer, cents or 0)


@tasks.task(queue="reports", atomic=False)
def close_month(session: Session) -> None:
    """Send each customer a statement, in a call of its own. When all have gone out, record the balance."""
    customers = [{"customer": each} for each in session.scalars(select(Order.customer).distinct())]
    statements = steps.run("send statements", send_statement.send_many, session, customers)
    steps.wait_for("statements", statements)
    steps.run("record the balance", record_balance, session)


@tasks.task(queue="reports", cron="0 4 * * *")
def record_balance(session: Session) -> None:
    """Record the sum of all charges, each night at 04:00 UTC."""
    session.add(Balance(cents=session.scalar(select(func.sum(Charge.cents))) or 0))


@tasks.task(queue="reports", keep_result=3600, expires=600)
def export_orders(session: Session) -> list[OrderShown]:
    """Return all orders, slowly."""
    orders = [OrderShown.of(order) for order in session.scalars(select(Order).order_by(Order.id))]
    session.commit()  # before slow work: frees the connection, and SQLite's write lock
    message = current_message()
    exported: list[OrderShown] = []
    for order in orders:
        if message:
            message.raise_if_stopped()
            message.report_progress(len(exported), of=len(orders))
        time.sleep(0.5)  # stands for slow work, so that you can watch the progress
        exported.append(order)
    return exported
