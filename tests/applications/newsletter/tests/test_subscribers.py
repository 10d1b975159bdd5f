from flask.testing import FlaskClient
import pytest

pytestmark = pytest.mark.slow


def subscribe(client: FlaskClient, email: str = "ada@example.com") -> int:
    answer = client.post("/subscribers", json={"email": email})
    assert answer.status_code == 201
    return answer.json["id"]


def test_new_subscriber_is_listed(client: FlaskClient) -> None:
    subscribe(client)
    assert client.get("/subscribers").json == ["ada@example.com"]


def test_address_can_subscribe_only_once(client: FlaskClient) -> None:
    subscribe(client)
    assert client.post("/subscribers", json={"email": "ada@example.com"}).status_code == 409
    assert client.get("/subscribers").json == ["ada@example.com"]


def test_subscriber_can_unsubscribe(client: FlaskClient) -> None:
    subscribe(client, "grace@example.com")
    assert client.delete(f"/subscribers/{subscribe(client)}").status_code == 204
    assert client.get("/subscribers").json == ["grace@example.com"]


def test_unknown_subscriber_is_not_found(client: FlaskClient) -> None:
    assert client.delete("/subscribers/17").status_code == 404
