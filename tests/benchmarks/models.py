"""The table to which the measured tasks and steps add their rows."""

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

__all__ = ["Base", "Row"]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "app_rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]
