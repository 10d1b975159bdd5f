"""The models, and the tables of the tasks."""

from typing import Any, Self

from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import ForeignKey
from sqlalchemy.orm import Mapped, mapped_column

import qstore

db: Any = SQLAlchemy()
tasks = qstore.Tasks(db.Model)


class Model(db.Model):  # type: ignore[misc]  # Flask-SQLAlchemy creates the base at run time
    __abstract__ = True
    id: Mapped[int] = mapped_column(primary_key=True)

    def save(self) -> Self:
        db.session.add(self)
        db.session.commit()
        return self


class Customer(Model):
    email: Mapped[str] = mapped_column(unique=True)


class Invoice(Model):
    number: Mapped[str] = mapped_column(unique=True)
    status: Mapped[str] = mapped_column(default="draft")
    customer_id: Mapped[int | None] = mapped_column(ForeignKey("customer.id"))
    document: Mapped[str | None]
    error: Mapped[str | None]


class Line(Model):
    invoice_id: Mapped[int] = mapped_column(ForeignKey("invoice.id"))
    cents: Mapped[int]


class Payment(Model):
    statement: Mapped[str]
    reference: Mapped[str] = mapped_column(unique=True)
    cents: Mapped[int]
