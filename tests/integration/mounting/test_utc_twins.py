"""Each time of the models has a twin with the suffix `_utc`. The session's time zone has no effect on it."""

from datetime import UTC, date, datetime, timedelta, timezone

import pytest
from sqlalchemy import DateTime, extract, func, insert, inspect, select, text, update
from sqlalchemy.exc import StatementError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column

import qstore
from qstore import Event, models
from qstore.orm.epochs import EpochMilliseconds, EpochSeconds
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

LATE = datetime(2026, 3, 1, 23, 30, 0, 123000, tzinfo=UTC)
"""In the session's time zone, this is the next day."""

MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    placed_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))


stores = qstore.mount(Base, queues=["mails"], stores=["transport", "localkv", "localqueue"])
Message = stores.QueueMessage


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def empty_engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        yield engine


@pytest.fixture
def session(empty_engine):
    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session:
        if empty_engine.name == "postgresql":
            session.execute(text("SET LOCAL TIME ZONE 'Asia/Tokyo'"))
        elif empty_engine.name == "mysql":
            session.execute(text("SET time_zone = '+09:00'"))
        yield session


def send_at(session, *times):
    for time in times:
        id = stores.localqueue(session).send("hello")
        session.execute(update(Message).filter_by(id=id).values(enqueued_at=time))


def ids(session, *conditions):
    return session.scalars(select(Message.id).where(*conditions).order_by(Message.id)).all()


def epoch_columns(model):
    return [column for column in model.__table__.c if isinstance(column.type, (EpochSeconds, EpochMilliseconds))]


def test_each_time_of_each_model_has_a_twin_that_is_no_column():
    classes = [getattr(models, name) for name in models.__all__]
    times = [(model, column.name) for model in classes for column in epoch_columns(model)]
    assert len(times) == 9
    for model, name in times:
        assert f"{name}_utc" in inspect(model).all_orm_descriptors
        assert "_utc" not in str(select(model))


def test_a_twin_has_the_time_of_its_column_on_objects_and_in_queries(session):
    for queue in (stores.localqueue(session), stores.localqueue(session, name="mails")):
        queue.send_many(["dead", "alive"])
        queue.dead_letter(queue.receive()[0])
    transport = stores.transport(session)
    transport.publish_many([("g", Event(kind="dead")), ("g", Event(kind="leased"))])
    transport.dead_letter(transport.claim("w"))
    transport.claim("w")
    stores.localkv(session).put("k", b"", ttl=60)

    of_queues = (Message, stores.QueueDeadLetter, stores.queue("mails").Message)
    of_transport = (stores.TransportMessage, stores.TransportGroup, stores.TransportDeadLetter)
    for model in (*of_queues, *of_transport, stores.KvEntry):
        row = session.scalars(select(model)).one()
        for column in epoch_columns(model):
            name = f"{column.name}_utc"
            seconds = getattr(row, column.name) / (1 if model in of_transport else 1000)
            on_object = getattr(row, name)
            assert on_object.tzinfo is UTC
            assert on_object.timestamp() == pytest.approx(seconds, abs=2e-6)
            for entity in (model, aliased(model)):
                twin = getattr(entity, name)
                found = session.execute(select(twin).where(twin == on_object)).mappings().one()
                assert found == {name: on_object}
                assert found[name].tzinfo is UTC


def test_days_and_hours_are_those_of_utc(session):
    send_at(session, LATE + DAY, LATE, LATE - MINUTE)
    day = func.date(Message.enqueued_at_utc)
    counts = session.execute(select(day, func.count()).group_by(day).order_by(day))
    assert [(str(day), count) for day, count in counts] == [("2026-03-01", 2), ("2026-03-02", 1)]
    assert set(session.scalars(select(extract("hour", Message.enqueued_at_utc)))) == {23}
    assert session.scalars(select(Message.id).order_by(Message.enqueued_at_utc.desc())).all() == [1, 2, 3]
    assert session.scalar(select(func.min(Message.enqueued_at_utc))) == LATE - MINUTE


def test_a_naive_datetime_is_refused(session):
    twin = Message.enqueued_at_utc
    naive = LATE.replace(tzinfo=None)
    for compare in (lambda: twin > naive, lambda: twin.between(LATE, naive), lambda: func.max(twin) == naive):
        with pytest.raises(qstore.InvalidInput, match="with a time zone"):
            compare()
    with pytest.raises(StatementError, match="with a time zone"):
        ids(session, twin.in_([LATE, naive]))


def test_a_twin_compares_with_values(session):
    send_at(session, LATE - MINUTE, LATE, LATE + DAY)
    twin = Message.enqueued_at_utc
    in_lima = LATE.astimezone(timezone(timedelta(hours=-5)))
    for time in (LATE, in_lima, LATE.isoformat()):
        assert ids(session, twin >= time) == [2, 3]
        assert ids(session, twin.in_([time])) == [2]
        assert ids(session, twin.between(time, time)) == [2]
    assert ids(session, twin < date(2026, 3, 2)) == [1, 2]
    assert ids(session, twin.is_not(None), twin < Message.visible_at_utc) == [1, 2, 3]
    latest = select(Message.id).group_by(Message.id).having(func.max(twin) > in_lima)
    assert session.scalars(latest).all() == [3]


def test_a_twin_compares_with_the_times_of_the_application_on_either_side(session):
    send_at(session, LATE - MINUTE, LATE + MINUTE)
    placed_at = LATE.astimezone(timezone(timedelta(hours=9))) if session.get_bind().name == "mysql" else LATE
    session.execute(insert(Order).values(id=1, placed_at=placed_at))  # a DATETIME has no zone
    twin = Message.enqueued_at_utc
    for condition in (twin > Order.placed_at, Order.placed_at < twin):
        assert session.scalars(select(Message.id).join(Order, condition)).all() == [2]

    stores.localqueue(session).send("later", delay=3600)
    assert ids(session, Message.visible_at_utc > func.now(), Message.id == 3) == [3]
    assert ids(session, func.now() < Message.visible_at_utc, Message.id == 3) == [3]


@pytest.mark.parametrize("empty_engine", [POSTGRESQL], indirect=True)
def test_arithmetic_on_postgresql(session):
    send_at(session, LATE)
    session.execute(insert(Order).values(id=1, placed_at=LATE + MINUTE))
    twin = Message.enqueued_at_utc
    query = select(Order.placed_at - twin, twin - Order.placed_at, twin + MINUTE, func.date(twin - MINUTE))
    found = session.execute(query.join_from(Message, Order, Order.id == Message.id)).one()
    assert found == (MINUTE, -MINUTE, LATE + MINUTE, LATE.date())


def test_a_twin_is_none_without_a_valid_time(session):
    kv = stores.localkv(session)
    Entry = stores.KvEntry  # noqa: N806  it is a class
    expected: dict[object, datetime | None] = {None: None, 2**62: None, -(2**62): None}
    expected[-1500] = datetime(1969, 12, 31, 23, 59, 58, 500000, tzinfo=UTC)
    if session.get_bind().name == "sqlite":  # another program can store any value there
        expected |= {"soon": None, b"1": None, float("inf"): None}
    kv.put("k", b"")
    for stored, time in expected.items():
        session.execute(text("UPDATE qstore_localkv_kv SET expires_at = :stored"), {"stored": stored})
        session.expire_all()
        assert session.scalar(select(Entry.expires_at_utc)) == time
        assert session.scalars(select(Entry)).one().expires_at_utc == time


def test_a_group_that_was_never_claimed_has_no_time_of_a_claim(session):
    stores.transport(session).publish("g", Event(kind="waiting"))
    assert session.scalars(select(stores.TransportGroup)).one().last_claimed_at_utc is None
    assert session.scalars(select(stores.TransportGroup.last_claimed_at_utc)).one() is None


@pytest.mark.slow
def test_pandas_reads_a_column_of_datetimes(session):
    import pandas as pd

    send_at(session, LATE, 2**62)
    frame = pd.read_sql(select(Message.id, Message.enqueued_at_utc).order_by(Message.id), session.connection())
    assert isinstance(frame["enqueued_at_utc"].dtype, pd.DatetimeTZDtype)
    assert frame["enqueued_at_utc"].tolist() == [LATE, pd.NaT]
