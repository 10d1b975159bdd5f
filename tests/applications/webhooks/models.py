"""The tables, and the session of the running request or task."""

from contextvars import ContextVar

from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

SessionLocal = async_sessionmaker(expire_on_commit=False)
session_in_use: ContextVar[AsyncSession] = ContextVar("session_in_use")


class Base(DeclarativeBase):
    pass


class Hook(Base):
    __tablename__ = "hooks"
    id: Mapped[int] = mapped_column(primary_key=True)
    url: Mapped[str]
    calls: Mapped[int] = mapped_column(default=0)
    state: Mapped[str] = mapped_column(default="new")
