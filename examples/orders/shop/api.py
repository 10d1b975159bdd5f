"""The shop's HTTP side: `uvicorn shop.api:app`."""

from uuid import uuid4

from fastapi import HTTPException, status

from qstore import write_session
from shop import exports, live, transfers, workflows
from shop.answers import ClientsId, NewOrder, OrderShown, new_app
from shop.database import Session
from shop.models import Order
from shop.tasks import charge

__all__ = ["app"]

app = new_app()
app.include_router(exports.router)
app.include_router(live.router)
app.include_router(transfers.router)
app.include_router(workflows.router)


@app.post("/orders", status_code=status.HTTP_201_CREATED)
def place_order(new: NewOrder, clients_id: ClientsId = None) -> OrderShown:
    """Write an order and send the task that charges it: both or neither. The same key twice is one order."""
    order_id = clients_id or uuid4().hex
    with write_session(Session) as session:  # it reads before it writes, so it takes the write lock first
        order = session.get(Order, order_id)
        if order is None:
            order = Order(id=order_id, customer=new.customer, cents=new.cents)
            session.add(order)
            charge.send(session, customer=order.customer, order_id=order.id, cents=order.cents)
        elif (order.customer, order.cents) != (new.customer, new.cents):
            raise HTTPException(status.HTTP_409_CONFLICT, f"order {order_id} was placed with another content")
        return OrderShown.of(order)


@app.get("/orders/{order_id}")
def show_order(order_id: str) -> OrderShown:
    """Show an order, and whether it was charged."""
    with Session() as session:
        order = session.get(Order, order_id)
        if order is None:
            raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no order {order_id}")
        return OrderShown.of(order)
