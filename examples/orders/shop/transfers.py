"""Orders that the customer pays by bank transfer. A task waits until the bank reports the payment."""

from uuid import uuid4

from fastapi import APIRouter, HTTPException, status

from qstore import write_session
from shop.answers import NewOrder, OrderShown
from shop.database import Session
from shop.models import Order
from shop.tasks import collect_transfer, tasks

__all__ = ["router"]

router = APIRouter(prefix="/transfers")


@router.post("", status_code=status.HTTP_201_CREATED)
def place_order(new: NewOrder) -> OrderShown:
    """Write an order, and send the task that waits for its payment."""
    with write_session(Session) as session:
        order = Order(id=uuid4().hex, customer=new.customer, cents=new.cents)
        session.add(order)
        collect_transfer.send(session, order_id=order.id, cents=order.cents)
        return OrderShown.of(order)


@router.post("/{order_id}/paid", status_code=status.HTTP_204_NO_CONTENT)
def report_payment(order_id: str) -> None:
    """Wake the task of an order. The bank may repeat this request: a second signal changes nothing."""
    with write_session(Session) as session:
        if session.get(Order, order_id) is None:
            raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no order {order_id}")
        tasks.signal(session, f"paid:{order_id}")
