"""The tables of the newsletter."""

import os

import qstore
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the models."""


db = SQLAlchemy(model_class=Base)


class Subscriber(db.Model):
    """A reader of the newsletter."""

    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str] = mapped_column(unique=True)
    welcomed: Mapped[bool] = mapped_column(default=False)


# The tests also run the application as it was before it used qstore.
if os.environ.get("WITHOUT_QSTORE"):
    stores = mails = tasks = None
else:
    stores = qstore.mount(db.Model, stores="localqueue")
    mails = stores.localqueue(db.session)
    tasks = qstore.Tasks(db.Model)
