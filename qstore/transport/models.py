"""Mapped classes for the tables of the transport. Use them only for reading, with `select()`.

On PostgreSQL, the lease of a message is stored in the row of its group, in columns that are not mapped. Each operation
copies it to `locked_by` and `lock_expiry` of the message, so these columns have the same meaning on SQLite and
PostgreSQL. If you change them with SQL, the lease does not change on PostgreSQL.
"""

from __future__ import annotations

from sqlalchemy import REAL, BigInteger, Double, Integer, Text, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.types import TypeEngine

# The file format defines the types on SQLite. On PostgreSQL, INTEGER is too small for an id, and REAL would round a
# time to 128 seconds.
BIG = BigInteger().with_variant(Integer(), "sqlite")
EPOCH: TypeEngine[float] = Double().with_variant(REAL(), "sqlite")
# With this collation, PostgreSQL compares ids by their bytes, as SQLite does.
ID: TypeEngine[str] = Text().with_variant(Text(collation="C"), "postgresql")


class TransportBase(DeclarativeBase):
    """Declarative base of the transport's tables."""


class TransportMessage(TransportBase):
    """A published message. It is available, leased to a worker, or delayed (`__parked__`)."""

    __tablename__ = "messages"
    __table_args__ = ({"sqlite_autoincrement": True},)

    seq: Mapped[int] = mapped_column(BIG, primary_key=True, nullable=True)
    """The id. Messages of a group are delivered in this order. An id is never used again."""
    group_id: Mapped[str] = mapped_column(ID)
    """The group. Only one of its messages is in flight at a time."""
    event: Mapped[str] = mapped_column(Text)
    """The event as JSON."""
    locked_by: Mapped[str | None] = mapped_column(Text)
    """The worker that has the lease. `__parked__` if the message is delayed, NULL if it is available."""
    lock_expiry: Mapped[float | None] = mapped_column(EPOCH)
    """The end of the lease or delay in epoch seconds, inclusive. NULL if the message is available."""


class TransportGroup(TransportBase):
    """A group that has messages. On PostgreSQL, it keeps its row for a while after its last message."""

    __tablename__ = "groups"

    group_id: Mapped[str] = mapped_column(ID, primary_key=True, nullable=True)
    last_claimed_at: Mapped[float] = mapped_column(EPOCH, server_default=text("0.0"))
    """The time of the last claim in epoch seconds. 0 if there was none. The group with the lowest time is next."""
    priority: Mapped[int] = mapped_column(Integer, server_default=text("0"))
    """0 to 4. The first message of the group sets it."""


class TransportDeadLetter(TransportBase):
    """A message that `dead_letter` has set aside. `redrive` returns it to its group under the same seq."""

    __tablename__ = "dead_letters"

    seq: Mapped[int] = mapped_column(BIG, primary_key=True, autoincrement=False, nullable=True)
    group_id: Mapped[str] = mapped_column(ID)
    event: Mapped[str] = mapped_column(Text)
    """The event as JSON."""
    priority: Mapped[int] = mapped_column(Integer)
    """The priority that the group had."""
    attempts: Mapped[int] = mapped_column(Integer)
    """The number of deliveries."""
    reason: Mapped[str] = mapped_column(Text)
    """Why the message was set aside."""
    dead_at: Mapped[float] = mapped_column(EPOCH)
    """When the message was set aside, in epoch seconds."""
