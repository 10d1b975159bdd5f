"""`as_datetime()` gives Python's instant, and a time refuses the operands that would give a wrong answer."""

from datetime import UTC, date, datetime, timedelta, timezone

import pytest
import sqlalchemy as sa
from sqlalchemy import func, select
from sqlalchemy.orm import Session

import qstore

pytestmark = pytest.mark.slow

metadata = sa.MetaData()
stores = qstore.mount(metadata, stores="localqueue")
visits = sa.Table(
    "visits",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("at", sa.DateTime(timezone=True)),
    sa.Column("day", sa.Date),
)
Message = stores.QueueMessage
field = Message.payload["at"]
at = field.as_datetime()

NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)
TOKYO = timezone(timedelta(hours=9))
DAY = timedelta(days=1)
TIMES = [
    *("2027-01-02", "2027-01-02T12:00", "2027-01-02 12:00:01", "2027-01-02T12:00:00Z", "2027-01-02T12:00Z"),
    *("2027-01-02T12:00:00.5Z", "2027-01-02T12:00:00.000001", "2027-12-31T23:59:59.999999999Z"),
    *("2027-01-02T12:00:00+05:30", "2027-01-02T12:00:00.25-00:30", "2027-01-02T12:00-0800", "2027-01-02 12:00:00+14"),
    *("2027-01-02T23:59:59.9999999-12:00", "1969-07-20T20:17:40-04:00", "1582-10-10T00:00:00+01:00"),
    *("2028-02-29", "2000-02-29T00:00:00Z", "0001-01-01T00:00:00Z", "0001-01-01T00:00:00+00:00"),
    "9999-12-31T13:59:59.999999Z",
]
NO_TIMES = [
    *("2027-02-29", "2100-02-29T00:00:00Z", "2027-02-30T12:00:00Z", "2027-04-31", "2027-13-01", "2027-00-10"),
    *("2027-01-00", "0000-01-01", "2027-01-02T25:00:00", "2027-01-02T12:60:00", "2027-01-02T12:00:60Z"),
    *("2027-01-02T12:00:00.Z", "2027-01-02T12:00:001", "2027-01-02T12:00:00ZZ", "2027-01-02T12:00:00+25:00"),
    *("2027-01-02T12:00:00+01:60", "2027-01-02T12:00:00 CET", "2027-01-02Z", "2027-01-02T", "2027-01-02\n"),
    *("0001-01-01T00:00:00+01:00", "9999-12-31T23:59:59-01:00", "now", "", "12:00:00", "on 2027-01-02"),
    *(2460000, 1.5, True, None, ["2027-01-02"], {}),
]


@pytest.fixture
def session(engine):
    metadata.create_all(engine)
    with Session(engine) as session:
        if engine.name == "postgresql":
            session.execute(sa.text("SET LOCAL TIME ZONE 'Asia/Tokyo'"))
        elif engine.name == "mysql":
            session.execute(sa.text("SET time_zone = '+09:00'"))
        yield session


def send(session, *values):
    stores.localqueue(session).send_many({"at": value} for value in values)


def found(session, *conditions):
    return session.scalars(select(Message.id).where(*conditions).order_by(Message.id)).all()


def instant_of(text):
    time = datetime.fromisoformat(text)
    return time.replace(tzinfo=time.tzinfo or UTC)


def test_a_text_gives_the_instant_of_python(session):
    send(session, *TIMES)
    selected = session.scalars(select(at).order_by(Message.id)).all()
    assert dict(zip(TIMES, selected, strict=True)) == {text: instant_of(text) for text in TIMES}
    assert {time.tzinfo for time in selected} == {UTC}
    assert session.scalars(select(at).order_by(at)).all() == sorted(map(instant_of, TIMES))


def test_any_other_value_is_null_also_in_a_write(session):
    send(session, *NO_TIMES)
    stores.localqueue(session).send_many([{}, "2027-01-02"])
    session.execute(sa.text("UPDATE qstore_localqueue_messages SET payload_data = '{' WHERE id = :id"), {"id": 1})
    assert session.execute(select(field, at).where(at.is_not(None))).all() == []
    assert session.connection().execute(sa.delete(Message).where(at < NOON)).rowcount == 0


def test_a_time_compares_with_values_and_with_the_times_of_the_application(session):
    send(session, "2027-01-02T11:59:59.5Z", "2027-01-02T12:00:00Z", "2027-01-02T07:00:00.5-05:00")
    is_mysql = session.get_bind().name == "mysql"  # a DATETIME has no zone
    session.execute(visits.insert().values(id=1, at=NOON.astimezone(TOKYO) if is_mysql else NOON))
    assert found(session, at > NOON.astimezone(TOKYO)) == [3]
    assert found(session, at.in_([NOON])) == [2]
    assert found(session, at == sa.literal(NOON.astimezone(TOKYO))) == [2]
    assert found(session, at.between(date(2027, 1, 2), NOON)) == [1, 2]
    assert found(session, at > visits.c.at) == [3]
    assert found(session, visits.c.at > at) == [1]
    assert session.scalar(select(func.max(at))) == NOON + timedelta(seconds=0.5)


def test_the_day_of_a_time_is_that_of_utc_and_only_it_compares_with_a_date(session):
    send(session, "2027-01-02", "2027-01-02T23:30:00Z", "2027-01-02T23:30:00-01:00")
    session.execute(visits.insert().values(id=1, day=date(2027, 1, 2)))
    assert found(session, func.date(at) == visits.c.day) == [1, 2]
    for condition in (at == visits.c.day, visits.c.day <= at):
        with pytest.raises(qstore.InvalidInput, match=r"func\.date"):
            found(session, condition)


def test_a_time_compares_with_the_time_of_its_message(session):
    now = datetime.now(UTC)
    send(session, (now - timedelta(hours=1)).isoformat(), (now + timedelta(hours=1)).isoformat())
    assert found(session, at > Message.enqueued_at_utc) == [2]
    assert found(session, Message.enqueued_at_utc > at) == [1]
    assert found(session, at > func.now()) == [2]


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
@pytest.mark.parametrize("time", [at, Message.enqueued_at_utc], ids=["as_datetime", "utc"])
def test_a_naive_datetime_and_a_bare_field_are_refused(session, time):
    with pytest.raises(qstore.InvalidInput, match="with a time zone"):
        found(session, time > NOON.replace(tzinfo=None))
    conditions = [
        lambda: time < field,
        lambda: field < time,
        lambda: time.between(NOON, field),
        lambda: time.in_([field]),
        lambda: time.in_(select(field)),
        lambda: time - field > 0,
    ]
    for condition in conditions:
        with pytest.raises(qstore.InvalidInput, match="as_datetime"):
            found(session, condition())


@pytest.mark.parametrize("time", [at, Message.enqueued_at_utc], ids=["as_datetime", "utc"])
def test_arithmetic_is_right_on_postgresql_and_refused_elsewhere(session, time):
    send(session, NOON.isoformat())
    session.execute(sa.update(Message).values(enqueued_at=NOON))
    session.execute(visits.insert().values(id=1, at=NOON + DAY))
    later = select(visits.c.at).scalar_subquery()
    times = select(time.label("time")).subquery()
    results = [
        (time + DAY, NOON + DAY),
        (DAY + time, NOON + DAY),
        (time - DAY, NOON - DAY),
        (time - (NOON - DAY), DAY),
        ((NOON + DAY) - time, DAY),
        (time - at, timedelta()),
        (later - time, DAY),
        (func.max(time) + DAY, NOON + DAY),
        (times.c.time + DAY, NOON + DAY),
    ]
    for computed, expected in results:
        if session.get_bind().name == "postgresql":
            assert session.scalar(select(computed)) == expected
        else:
            with pytest.raises(qstore.InvalidInput, match="Move the timedelta"):
                session.scalar(select(computed))
    if session.get_bind().name == "mysql":
        assert session.scalar(select(time + sa.text("interval 1 day"))) == NOON + DAY


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_a_time_can_have_no_index(engine):
    metadata = sa.MetaData()
    sa.Index("by_time", qstore.mount(metadata).QueueMessage.payload["at"].as_datetime())
    with pytest.raises(qstore.InvalidInput, match="no as_datetime"):
        metadata.create_all(engine)
