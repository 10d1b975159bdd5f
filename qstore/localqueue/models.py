"""Mapped classes for the tables of the queue. Use them only for reading, with `select()`."""

from __future__ import annotations

from sqlalchemy import BigInteger, Index, Integer, Text, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.types import TypeEngine

BIG = BigInteger().with_variant(Integer(), "sqlite")


KEY: TypeEngine[str] = Text().with_variant(Text(collation="C"), "postgresql")


class QueueBase(DeclarativeBase):
    """Declarative base of the queue's tables."""


class QueueMeta(QueueBase):
    """The format marker: the row `('format', 'localqueue.v1')`."""

    __tablename__ = "meta"

    key: Mapped[str] = mapped_column(KEY, primary_key=True, nullable=True)
    value: Mapped[str] = mapped_column(Text)


class QueueMessage(QueueBase):
    """A message. Receivers cannot see it before `visible_at`."""

    __tablename__ = "messages"
    __table_args__ = (
        Index("idx_messages_visible", "visible_at", "enqueued_at", "id").ddl_if(dialect="sqlite"),
        {"sqlite_autoincrement": True},
    )

    id: Mapped[int] = mapped_column(BIG, primary_key=True, nullable=True)
    """An id is never used again."""
    payload_type: Mapped[str] = mapped_column(Text)
    """`json` or `text`."""
    payload_data: Mapped[str] = mapped_column(Text)
    """The payload as JSON or text, depending on `payload_type`."""
    enqueued_at: Mapped[int] = mapped_column(BIG)
    """Epoch milliseconds."""
    visible_at: Mapped[int] = mapped_column(BIG)
    """Epoch milliseconds. The message is visible if `visible_at <= now`."""
    attempt: Mapped[int] = mapped_column(Integer, server_default=text("0"))
    """The number of deliveries."""
    receipt_handle: Mapped[str | None] = mapped_column(Text)
    """The UUID of the latest delivery. NULL if the message was never delivered."""


class QueueDeadLetter(QueueBase):
    """A message that `dead_letter` has set aside. `redrive` puts it back under the same id."""

    __tablename__ = "dead_letters"

    id: Mapped[int] = mapped_column(BIG, primary_key=True, autoincrement=False, nullable=True)
    payload_type: Mapped[str] = mapped_column(Text)
    """`json` or `text`."""
    payload_data: Mapped[str] = mapped_column(Text)
    """The payload as JSON or text, depending on `payload_type`."""
    enqueued_at: Mapped[int] = mapped_column(BIG)
    """Epoch milliseconds."""
    attempts: Mapped[int] = mapped_column(Integer)
    """The number of deliveries."""
    reason: Mapped[str] = mapped_column(Text)
    """Why the message was set aside."""
    dead_at: Mapped[int] = mapped_column(BIG)
    """When the message was set aside, in epoch milliseconds."""
