"""The tables of the application, and the event that a booking causes."""

import os

import qstore
from pydantic import BaseModel
from sqlmodel import Field, SQLModel

from bookings.database import engine


class BookingBase(SQLModel):
    """What a client sends."""

    room: str = Field(index=True)
    guest: str


class Booking(BookingBase, table=True):
    """A booking of a room."""

    id: int | None = Field(default=None, primary_key=True)
    confirmed: bool = False


class Booked(BaseModel):
    """The event. Its group is the room, so the bookings of a room are confirmed one after the other."""

    booking_id: int


# The tests also run the application as it was before it used qstore.
if os.environ.get("WITHOUT_QSTORE"):
    events = tasks = None
else:
    stores = qstore.mount(SQLModel, stores="transport")
    events = stores.transport(engine, event_type=Booked)
    tasks = qstore.Tasks(SQLModel)
