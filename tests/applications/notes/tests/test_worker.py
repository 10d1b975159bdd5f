from fastapi.testclient import TestClient
from notes import edits
from notes.database import config
from notes.models import Note, tasks
from notes.worker import worker

from test_notes import write
import pytest

pytestmark = pytest.mark.slow


def test_worker_counts_the_words_of_each_note_once(client: TestClient) -> None:
    note = write(client, "ada", "Hello, brave new world")
    assert client.portal.call(worker.drain) == 1
    assert client.get(f"/notes/{note}").json()["words"] == 4
    assert client.portal.call(worker.drain) == 0


def test_worker_applies_the_edits_of_a_note_in_order(client: TestClient) -> None:
    note = write(client, "ada", "a")
    for text in "bcd":
        assert client.post(f"/notes/{note}/text?text={text}").status_code == 202
    assert client.portal.call(edits.worker.drain) == 3
    assert client.get(f"/notes/{note}").json()["text"] == "abcd"


def test_task_runs_in_the_session_of_the_test(client: TestClient) -> None:
    async def edit() -> str:
        async with config.create_session_maker()() as session:
            note = Note(author="ada", text="a")
            session.add(note)
            await session.flush()
            await edits.append_text.send(session, note.id, "b")
            assert await tasks.drain(session) == 1
            await session.refresh(note)
            return note.text

    assert client.portal.call(edit) == "ab"
    assert client.get("/notes?author=ada").json() == []
