"""The shop's HTTP side, awaited: `uvicorn shop.async_api:app`, instead of `shop.api` or at the same time."""

from uuid import uuid4

from fastapi import HTTPException, status

from qstore import async_write_session
from shop import exports, live, transfers
from shop.answers import ClientsId, NewOrder, OrderShown, new_app
from shop.database import AsyncSession
from shop.models import Order
from shop.tasks import charge

__all__ = ["app"]

app = new_app()
app.include_router(exports.router)
app.include_router(live.router)
app.include_router(transfers.router)


@app.post("/orders", status_code=status.HTTP_201_CREATED)
async def place_order(new: NewOrder, clients_id: ClientsId = None) -> OrderShown:
    """Write an order and send the task that charges it: both or neither. The same key twice is one order."""
    order_id = clients_id or uuid4().hex
    async with async_write_session(AsyncSession) as session:  # it reads before it writes: the write lock comes first
        order = await session.get(Order, order_id)
        if order is None:
            order = Order(id=order_id, customer=new.customer, cents=new.cents)
            session.add(order)
            await charge.send(session, customer=order.customer, order_id=order.id, cents=order.cents)
        elif (order.customer, order.cents) != (new.customer, new.cents):
            raise HTTPException(status.HTTP_409_CONFLICT, f"order {order_id} was placed with another content")
        return OrderShown.of(order)


@app.get("/orders/{order_id}")
async def show_order(order_id: str) -> OrderShown:
    """Show an order, and whether it was charged."""
    async with AsyncSession() as session:
        order = await session.get(Order, order_id)
        if order is None:
            raise HTTPException(status.HTTP_404_NOT_FOUND, f"there is no order {order_id}")
        return OrderShown.of(order)
