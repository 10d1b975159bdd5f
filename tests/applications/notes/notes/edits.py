"""A task edits the notes: `qstore work notes.edits:worker`."""

from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession

from notes.database import config
from notes.models import Note, tasks


@tasks.task(queue="edits", group="note_id")
async def append_text(session: AsyncSession, note_id: UUID, text: str) -> None:
    """Append text to a note. The edits of a note are applied in their order."""
    note = await session.get_one(Note, note_id)
    note.text += text


worker = tasks.worker(config.create_session_maker(), concurrency=4)
