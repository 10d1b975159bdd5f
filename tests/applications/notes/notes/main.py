"""The HTTP interface: `fastapi dev notes/main.py`."""

from typing import Annotated
from uuid import UUID

from advanced_alchemy.exceptions import NotFoundError
from advanced_alchemy.extensions.fastapi import AdvancedAlchemy
from advanced_alchemy.repository import SQLAlchemyAsyncRepository
from fastapi import Depends, FastAPI, HTTPException
from pydantic import BaseModel, ConfigDict
from sqlalchemy.ext.asyncio import AsyncSession

from notes.database import config
from notes.models import Note, NoteWritten, stores, tasks

app = FastAPI()
alchemy = AdvancedAlchemy(config, app)
SessionDep = Annotated[AsyncSession, Depends(alchemy.provide_session())]


class NotesRepository(SQLAlchemyAsyncRepository[Note]):
    """The notes in the database."""

    model_type = Note


class NewNote(BaseModel):
    """What a client sends."""

    author: str
    text: str


class NoteShown(NewNote):
    """What a client gets."""

    model_config = ConfigDict(from_attributes=True)

    id: UUID
    words: int | None


@app.post("/notes", status_code=201)
async def write(new: NewNote, session: SessionDep) -> NoteShown:
    """Write a note. A worker counts its words later."""
    note = await NotesRepository(session=session).add(Note(**new.model_dump()))
    if stores is not None:
        events = stores.transport(session, event_type=NoteWritten)
        await events.publish(note.author, NoteWritten(note_id=note.id))
    return NoteShown.model_validate(note)


@app.get("/notes")
async def notes(author: str, session: SessionDep) -> list[NoteShown]:
    """List the notes of an author."""
    return [NoteShown.model_validate(note) for note in await NotesRepository(session=session).list(author=author)]


@app.get("/notes/{note_id}")
async def note(note_id: UUID, session: SessionDep) -> NoteShown:
    """Show a note."""
    try:
        return NoteShown.model_validate(await NotesRepository(session=session).get(note_id))
    except NotFoundError:
        raise HTTPException(404) from None


if tasks is not None:
    from notes.edits import append_text

    @app.post("/notes/{note_id}/text", status_code=202)
    async def append(note_id: UUID, text: str, session: SessionDep) -> None:
        """Append text to a note later."""
        await append_text.send(session, note_id, text)
