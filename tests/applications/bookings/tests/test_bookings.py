from fastapi.testclient import TestClient
import pytest

pytestmark = pytest.mark.slow


def book(client: TestClient, room: str) -> int:
    answer = client.post("/bookings", json={"room": room, "guest": "Ada"})
    assert answer.status_code == 201
    return answer.json()["id"]


def test_new_booking_is_not_confirmed(client: TestClient) -> None:
    number = book(client, "Turing")
    assert client.get(f"/bookings/{number}").json() == {
        "id": number,
        "room": "Turing",
        "guest": "Ada",
        "confirmed": False,
    }


def test_bookings_of_one_room_are_listed(client: TestClient) -> None:
    first, _, third = book(client, "Turing"), book(client, "Hopper"), book(client, "Turing")
    assert [each["id"] for each in client.get("/bookings?room=Turing").json()] == [first, third]
    assert len(client.get("/bookings").json()) == 3


def test_each_test_begins_without_bookings(client: TestClient) -> None:
    assert client.get("/bookings").json() == []


def test_unknown_booking_is_not_found(client: TestClient) -> None:
    assert client.get("/bookings/17").status_code == 404
