"""A page that shows each order when it is charged, with server-sent events."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Header, Query
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from pydantic import BaseModel
from sqlalchemy import select

from qstore import EntriesMissed
from shop.answers import OrderShown
from shop.database import AsyncSession, async_engine
from shop.models import Order, tasks

__all__ = ["router"]

router = APIRouter(prefix="/live")

charged_orders = tasks.stores.localkv(async_engine).topic("charged", OrderShown)


class State(BaseModel):
    """The orders that were charged so far, and the id after which the page subscribes."""

    after: int
    orders: list[OrderShown]


@router.get("")
def show_page() -> FileResponse:
    """Show the page, which loads the state and then subscribes."""
    return FileResponse(Path(__file__).with_name("live.html"))


@router.get("/state")
async def show_state() -> State:
    """Read the id first: an order that is charged meanwhile can then arrive twice, but is never missed."""
    after = await charged_orders.last_id()
    async with AsyncSession() as session:
        orders = await session.scalars(select(Order).where(Order.charges.any()).order_by(Order.id))
        return State(after=after, orders=[OrderShown.of(order) for order in orders])


@router.get("/events", response_class=EventSourceResponse)
async def stream_events(
    after: Annotated[int, Query(ge=0)], last_event_id: Annotated[int | None, Header(ge=0)] = None
) -> AsyncIterator[ServerSentEvent]:
    """Send the orders that are charged after an id. A browser that reconnects names the last id that it has got."""
    try:
        async for entry in charged_orders.subscribe(after=last_event_id or after):
            yield ServerSentEvent(id=str(entry.id), data=entry.value)
    except EntriesMissed:
        yield ServerSentEvent(event="reload", data="missed")
