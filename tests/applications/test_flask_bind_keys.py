"""With a bind key of Flask-SQLAlchemy, a query of `tasks.Schedule` goes to the database of its tasks."""

from typing import Any

import pytest

pytest.importorskip("flask_sqlalchemy", reason="the extra applications contains it")

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import func, select
from sqlalchemy.orm import Mapped, aliased, mapped_column

import qstore

pytestmark = pytest.mark.slow

db: Any = SQLAlchemy()


class BillingModel(db.Model):  # type: ignore[misc]  # Flask-SQLAlchemy creates the base at run time
    __abstract__ = True
    __bind_key__ = "billing"


class Account(BillingModel):
    key: Mapped[str] = mapped_column(primary_key=True)


mails = qstore.Tasks(db.Model, queues=["mails"])
billing = qstore.Tasks(BillingModel, queues=["billing"])


@mails.task
def send_digest() -> None: ...


@billing.task
def send_invoice(number: int) -> None: ...


@pytest.fixture
def session(empty_engine):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    app.config["SQLALCHEMY_BINDS"] = {"billing": empty_engine.url}
    db.init_app(app)
    with app.app_context():
        db.create_all()
        yield db.session
        db.session.remove()
        for engine in db.engines.values():
            engine.dispose()


def test_schedules_are_read_from_the_database_of_their_tasks(session):
    send_digest.schedule(session, "user:ada", cron="@daily")
    send_invoice.schedule(session, "account:7", cron="@monthly", arguments={"number": 7})
    session.add(Account(key="account:7"))
    session.commit()
    schedules = billing.Schedule
    [schedule] = session.scalars(select(schedules))
    session.refresh(schedule)
    assert schedule.arguments == {"number": 7}
    assert schedule.next_tick == send_invoice.get_schedule(session, "account:7").next_tick
    assert session.scalars(select(aliased(schedules).key)).all() == ["account:7"]
    assert session.scalar(select(func.count(schedules.key)).join(Account, Account.key == schedules.key)) == 1
    assert session.query(Account).filter(Account.key.in_(select(schedules.key))).count() == 1
    assert session.scalars(select(mails.Schedule.key)).all() == ["user:ada"]
