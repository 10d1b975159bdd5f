"""What the shop does in the background."""

from __future__ import annotations

import logging

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from shop.models import Balance, Charge, tasks

__all__ = ["charge", "record_balance", "tasks"]

logger = logging.getLogger(__name__)


@tasks.task(queue="orders", group="customer", max_attempts=20, retry_delay=5)
def charge(session: Session, customer: str, order_id: str, cents: int) -> None:
    """Charge an order exactly once. The orders of a customer are charged one after the other."""
    logger.info("charging %r for the order %s", customer, order_id)
    session.add(Charge(order_id=order_id, cents=cents))


@tasks.task(queue="reports", cron="0 4 * * *")
def record_balance(session: Session) -> None:
    """Record the sum of all charges, each night at 04:00 UTC."""
    session.add(Balance(cents=session.scalar(select(func.sum(Charge.cents))) or 0))
