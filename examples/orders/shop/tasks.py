"""What the shop does in the background."""

from __future__ import annotations

import logging
import time
from datetime import timedelta

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from qstore import current_message, steps
from shop.answers import OrderShown
from shop.models import Balance, Charge, Order, tasks

__all__ = ["charge", "collect_transfer", "export_orders", "record_balance", "tasks"]

logger = logging.getLogger(__name__)


@tasks.task(queue="orders", group="customer", max_attempts=20, retry_delay=5)
def charge(session: Session, customer: str, order_id: str, cents: int) -> None:
    """Charge an order exactly once. The orders of a customer are charged one after the other."""
    logger.info("charging %r for the order %s", customer, order_id)
    session.add(Charge(order_id=order_id, cents=cents))


@tasks.task(queue="reports", atomic=False)
def collect_transfer(session: Session, order_id: str, cents: int) -> None:
    """Book a transfer when the bank reports it. After two weeks without one, the call becomes a dead letter."""
    steps.run("invoice", logger.info, "sending the invoice for the order %s", order_id)
    steps.wait("payment", f"paid:{order_id}", timeout=timedelta(days=14))
    session.add(Charge(order_id=order_id, cents=cents))  # commits with the ack, so exactly once


@tasks.task(queue="reports", cron="0 4 * * *")
def record_balance(session: Session) -> None:
    """Record the sum of all charges, each night at 04:00 UTC."""
    session.add(Balance(cents=session.scalar(select(func.sum(Charge.cents))) or 0))


@tasks.task(queue="reports", atomic=False, keep_result=3600, expires=600)
def export_orders(session: Session) -> list[OrderShown]:
    """Return all orders. With `atomic=False`, this slow task does not hold the write lock."""
    orders, message = session.scalars(select(Order).order_by(Order.id)).all(), current_message()
    exported: list[OrderShown] = []
    for order in orders:
        if message:
            message.raise_if_stopped()
            message.report_progress(len(exported), of=len(orders))
        time.sleep(0.5)  # stands for slow work, so that you can watch the progress
        exported.append(OrderShown.of(order))
    return exported
