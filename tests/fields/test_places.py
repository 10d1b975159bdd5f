"""Places of a field that the generated queries do not reach: the ORM's statements, upserts, and the refusals."""

from datetime import UTC, datetime

import pytest
import sqlalchemy as sa
from sqlalchemy import case, func, select
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import qstore
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

LONG = 1234567890123456789


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str | None] = mapped_column("name", sa.String(30))
    details: Mapped[object] = mapped_column(sa.JSON, nullable=True)
    placed_at: Mapped[datetime | None]


stores = qstore.mount(Base, stores=["localqueue", "localkv"])
Message = stores.QueueMessage
name, total = Message.payload["name"], Message.payload["total"]
first_name = select(name).where(Message.id == 1).scalar_subquery()
PAYLOADS = [
    {"name": "ada", "total": 9, "id": LONG, "items": [{"sku": "lamp", "count": 2}]},
    {"name": "bob", "total": 100, "id": LONG + 1},
    {"name": "ada", "total": 10},
    {"name": None},
    {},
]

only_sqlite = pytest.mark.parametrize("session", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def session(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        Base.metadata.create_all(engine)
        with Session(engine) as session:
            stores.localqueue(session).send_many(PAYLOADS)
            session.add(Order(id=9, customer="cy"))
            yield session


def test_each_kind_of_write_stores_a_text_without_its_quotes(session):
    session.add(Order(id=1, customer=first_name))
    session.execute(sa.insert(Order).values([{"id": 2, "name": first_name}, {"id": 3, "name": "ada"}]))
    session.execute(sa.insert(Order).values(id=4))
    session.execute(sa.update(Order).where(Order.id == 4).ordered_values((Order.customer, first_name)))
    match session.get_bind().name:
        case "mysql":
            session.execute(mysql.insert(Order).values(id=9).on_duplicate_key_update(name=first_name))
        case database:
            upsert = (sqlite if database == "sqlite" else postgresql).insert(Order).values(id=9)
            session.execute(upsert.on_conflict_do_update(index_elements=["id"], set_={"name": first_name}))
    assert session.scalars(select(Order.customer)).all() == ["ada"] * 5


def test_a_subquery_of_in_can_group_by_its_field(session):
    session.add(Order(id=1, customer="ada"))
    repeated = select(name).group_by(name).having(func.count() > 1)
    assert session.scalars(select(Order.id).where(Order.customer.in_(repeated))).all() == [1]


def test_a_computed_number_is_printed_without_further_digits_and_compared_with_all(session):
    label = case({LONG: "first"}, value=Message.payload["id"], else_="other")
    query = select(sa.cast(total + 1, sa.Text), label).where(Message.id <= 2).order_by(Message.id)
    assert session.execute(query).all() == [("10", "first"), ("101", "other")]


@pytest.mark.parametrize("session", [POSTGRESQL], indirect=True)
def test_postgresql_has_the_median_and_the_order_inside_an_aggregate(session):
    totals = func.array_agg(postgresql.aggregate_order_by(total, total.desc()))
    median = func.percentile_cont(0.5).within_group(total)
    assert session.execute(select(totals, median).where(total > 0)).one() == ([100, 10, 9], 10)


@only_sqlite
def test_rows_without_a_value_come_last_on_sqlite(session):
    assert session.scalars(select(total).order_by(total)).all() == [9, 10, 100, None, None]
    assert session.scalars(select(total).order_by(total.desc())).all() == [100, 10, 9, None, None]
    assert session.scalars(select(total).order_by(total.nulls_first())).all() == [None, None, 9, 10, 100]


@only_sqlite
def test_a_whole_value_keeps_what_sqlite_cannot_hold(session):
    keys = stores.localkv(session).typed(object)
    values = [10**30, "a\0b", True, "1", "'"]
    for number, value in enumerate(values):
        keys.put(str(number), value)
    found = session.scalars(select(stores.KvEntry.value_json).order_by(stores.KvEntry.key)).all()
    assert repr(found) == repr(values)


@only_sqlite
def test_sqlite_indexes_the_column_of_a_subquery_for_a_join(session):
    counts = select(name.label("name"), func.count().label("count")).group_by(name).subquery()
    query = select(Message.id, counts.c.count).join(counts, counts.c.name == name)
    plan = session.connection().exec_driver_sql(f"EXPLAIN QUERY PLAN {query.compile(session.get_bind())}").all()
    assert "AUTOMATIC" in str(plan)


largest = select(func.max(total).label("total")).subquery()
REFUSED = {
    "two fields": (lambda: select(total + total), "as_float"),
    "a field after lag": (lambda: select(func.lag(total).over() + total), "as_float"),
    "a datetime": (lambda: select(name > datetime.now(UTC)), "as_datetime"),
    "a column of times": (lambda: select(Order.placed_at < name), "as_datetime"),
    "a column of days": (lambda: select(sa.column("day", sa.Date) < name), "func.date.field.as_datetime"),
    "a column of UUIDs": (lambda: select(name == sa.column("key", sa.Uuid)), "as_uuid"),
    "two lists": (lambda: select(name + name), r'op\("\|\|"\)'),
    "the order of lists": (lambda: select(name < ["a"]), "only by =="),
    "a maximum beside JSON": (lambda: select(Order.details["total"] == largest.c.total), "as_float"),
    "an operator of jsonb": (lambda: select(name - "a"), "only PostgreSQL"),
    "two types at once": (lambda: sa.update(Order).values(customer=name, details=name), "one Python object"),
}


@only_sqlite
@pytest.mark.parametrize("query", REFUSED)
def test_a_query_without_a_single_meaning_is_refused(session, query):
    build, advice = REFUSED[query]
    with pytest.raises(qstore.InvalidInput, match=advice):
        session.execute(build())


def test_columns_with_fields_can_be_looked_up():
    """SQLAlchemy compares the columns in its sets and dicts with `==`."""
    assert total in [name, total]
    assert total not in [name]
