"""The HTTP interface: `fastapi dev bookings/main.py`."""

from collections.abc import Sequence
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from sqlmodel import Session, select

from bookings.database import get_session
from bookings.models import Booked, Booking, BookingBase, events, tasks

app = FastAPI()
SessionDep = Annotated[Session, Depends(get_session)]

if tasks is not None:
    from bookings.releases import router

    app.include_router(router)


@app.post("/bookings", status_code=201)
def book(new: BookingBase, session: SessionDep) -> Booking:
    """Book a room. A worker confirms it later."""
    booking = Booking.model_validate(new)
    session.add(booking)
    session.flush()
    if events is not None:
        events.within(session).publish(booking.room, Booked(booking_id=booking.id))
    session.commit()
    session.refresh(booking)
    return booking


@app.get("/bookings")
def bookings(session: SessionDep, room: str | None = None) -> Sequence[Booking]:
    """List the bookings of all rooms or of one room."""
    query = select(Booking).order_by(Booking.id)
    return session.exec(query if room is None else query.where(Booking.room == room)).all()


@app.get("/bookings/{booking_id}")
def booking(booking_id: int, session: SessionDep) -> Booking:
    """Show a booking."""
    found = session.get(Booking, booking_id)
    if found is None:
        raise HTTPException(404)
    return found
