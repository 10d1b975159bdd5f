"""A task releases a room at a certain time: `qstore work bookings.releases:worker`."""

from typing import Annotated

from fastapi import APIRouter, Depends
from pydantic import AwareDatetime
from sqlalchemy.orm import sessionmaker
from sqlmodel import Session

from bookings.database import engine, get_session
from bookings.models import Booking, tasks

router = APIRouter()


@tasks.task
def release(session: Session, booking_id: int) -> None:
    """Delete a booking."""
    if booking := session.get(Booking, booking_id):
        session.delete(booking)


@router.post("/bookings/{booking_id}/release", status_code=202)
def release_later(booking_id: int, at: AwareDatetime, session: Annotated[Session, Depends(get_session)]) -> None:
    """Release the room of a booking at a certain time."""
    release.options(at=at).send(session, booking_id)
    session.commit()


worker = tasks.worker(sessionmaker(engine, class_=Session))
