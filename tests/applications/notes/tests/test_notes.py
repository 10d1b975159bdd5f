from uuid import uuid4

from fastapi.testclient import TestClient
import pytest

pytestmark = pytest.mark.slow


def write(client: TestClient, author: str, text: str = "Hello, world") -> str:
    answer = client.post("/notes", json={"author": author, "text": text})
    assert answer.status_code == 201
    return answer.json()["id"]


def test_words_of_a_new_note_are_not_counted_yet(client: TestClient) -> None:
    note = write(client, "ada")
    shown = client.get(f"/notes/{note}").json()
    assert shown == {"id": note, "author": "ada", "text": "Hello, world", "words": None}


def test_only_notes_of_the_author_are_listed(client: TestClient) -> None:
    note = write(client, "ada")
    write(client, "grace")
    assert [each["id"] for each in client.get("/notes?author=ada").json()] == [note]


def test_each_test_begins_without_notes(client: TestClient) -> None:
    assert client.get("/notes?author=ada").json() == []


def test_unknown_note_is_not_found(client: TestClient) -> None:
    assert client.get(f"/notes/{uuid4()}").status_code == 404
