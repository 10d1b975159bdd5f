"""The tables of the application, and the event that a new note causes."""

import os
from uuid import UUID

import qstore
from advanced_alchemy.base import UUIDAuditBase
from pydantic import BaseModel
from sqlalchemy.orm import Mapped, mapped_column


class Note(UUIDAuditBase):
    """A note of an author. A worker counts its words."""

    author: Mapped[str] = mapped_column(index=True)
    text: Mapped[str]
    words: Mapped[int | None]


class NoteWritten(BaseModel):
    """The event. Its group is the author."""

    note_id: UUID


# The tests also run the application as it was before it used qstore.
if os.environ.get("WITHOUT_QSTORE"):
    stores = tasks = None
else:
    stores = qstore.mount(UUIDAuditBase)
    tasks = qstore.Tasks(UUIDAuditBase, queues=["default"], ordered_queues=["edits"])
