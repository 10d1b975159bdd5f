"""The tables, and requests as in Pyramid. Each request has an explicit transaction manager of its own."""

import transaction  # type: ignore[import-untyped, import-not-found, unused-ignore]  # it has no marker `py.typed`
import zope.sqlalchemy  # type: ignore[import-untyped, import-not-found, unused-ignore]  # it has no marker `py.typed`
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

SessionLocal = sessionmaker()


class Base(DeclarativeBase):
    pass


class Release(Base):
    __tablename__ = "releases"
    name: Mapped[str] = mapped_column(primary_key=True)
    scans: Mapped[int] = mapped_column(default=0)
    state: Mapped[str] = mapped_column(default="uploaded")


class Request:
    def __init__(self, db: Session) -> None:
        self.db, self.tm = db, transaction.TransactionManager(explicit=True)
        zope.sqlalchemy.register(db, transaction_manager=self.tm)
