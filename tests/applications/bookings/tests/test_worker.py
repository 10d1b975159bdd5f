from bookings import releases
from bookings.models import tasks
from bookings.worker import worker
from fastapi.testclient import TestClient
from sqlmodel import Session

from test_bookings import book
import pytest

pytestmark = pytest.mark.slow


def test_worker_confirms_each_booking_once(client: TestClient) -> None:
    booking = book(client, "Turing")
    assert worker.drain() == 1
    assert client.get(f"/bookings/{booking}").json()["confirmed"]
    assert worker.drain() == 0


def test_worker_releases_only_the_rooms_that_are_due(client: TestClient) -> None:
    due, later = book(client, "Turing"), book(client, "Hopper")
    client.post(f"/bookings/{due}/release?at=2020-01-01T12:00:00Z")
    client.post(f"/bookings/{later}/release?at=2100-01-01T12:00:00Z")
    assert releases.worker.drain() == 1
    assert [each["id"] for each in client.get("/bookings").json()] == [later]


def test_delayed_task_runs_in_the_session_of_the_test(client: TestClient, session: Session) -> None:
    booking = book(client, "Turing")
    client.post(f"/bookings/{booking}/release?at=2100-01-01T12:00:00Z")
    assert [(call.name, call.arguments) for call in tasks.sent(session)] == [("release", {"booking_id": booking})]
    assert tasks.drain(session) == 1
    assert client.get("/bookings").json() == []
