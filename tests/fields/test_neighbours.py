"""A field beside other parts of SQLAlchemy, such as a `Query`, a JSON column, or a column without a type."""

import json
from contextlib import nullcontext, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import case, func, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column

import qstore
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    details = mapped_column(sa.JSON().with_variant(JSONB(), "postgresql"))
    archive = mapped_column(sa.Text().with_variant(JSONB(), "postgresql").with_variant(sa.JSON(), "mysql"))


stores = qstore.mount(Base, stores=["localqueue", "localkv"])
Message = stores.QueueMessage
Other = aliased(Message)
payload = Message.payload
PAYLOADS = [
    {"order": 1, "name": "ada", "code": "7", "count": 3, "price": 1.5, "parent": 2},
    {"order": 2, "name": "bob", "code": "12", "count": 10, "price": 2.5, "parent": None},
    {"order": 4, "name": "ada", "code": "03", "count": 9, "price": 4},
]


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def session(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        Base.metadata.create_all(engine)
        with Session(engine) as session:
            stores.localqueue(session).send_many(PAYLOADS)
            session.add_all([Order(id=1, details={"name": "ada"}), Order(id=2, details={"name": "cy"})])
            session.flush()
            yield session


def found(session: Session, condition: sa.ColumnElement[bool]) -> list[int]:
    return list(session.scalars(select(Message.id).where(condition).order_by(Message.id)))


def assert_refused(session: Session, statement: sa.Executable) -> None:
    with pytest.raises(qstore.InvalidInput, match="as_float"):
        session.execute(statement)


def right_or_refused_by_mariadb(session):
    """MariaDB would compare a field and the application's JSON by their texts."""
    is_mariadb = getattr(session.get_bind().dialect, "is_mariadb", False)
    return suppress(qstore.InvalidInput) if is_mariadb else nullcontext()


def test_a_legacy_query_is_a_subquery(session):
    assert found(session, payload["order"].in_(session.query(Order.id))) == [1, 2]
    assert found(session, payload["order"] == session.query(func.min(Order.id))) == [1]
    with right_or_refused_by_mariadb(session):
        assert found(session, payload["name"].in_(session.query(Order.details["name"]))) == [1, 3]
    orphans = session.query(Message).filter(payload["order"].not_in(session.query(Order.id)))
    assert orphans.delete(synchronize_session=False) == 1


@pytest.mark.parametrize("text", ["Dée", "😀", "\\u00e9"])
def test_contains_reads_the_escapes_of_another_json_writer(session, text):
    document = {"tags": ["a", text], "user": {"city": text}, "users": [{"city": text}]}
    for key, is_ascii in ("escaped", True), ("plain", False):
        stores.localkv(session).put(key, json.dumps(document, ensure_ascii=is_ascii).encode())
    value = stores.KvEntry.value_json
    keys = select(stores.KvEntry.key).order_by(stores.KvEntry.key)
    for name, wanted in ("tags", text), ("tags", [text]), ("user", {"city": text}), ("users", {"city": text}):
        assert session.scalars(keys.where(value[name].contains(wanted))).all() == ["escaped", "plain"], wanted
    assert session.scalars(keys.where(value["tags"].contains("é"))).all() == []


def test_a_missing_field_does_not_silently_empty_not_in_of_booleans(session):
    stores.localqueue(session).send({"paid": False})
    paid = payload["paid"]
    is_first = sa.type_coerce(Order.id == 1, sa.Boolean)
    statement = select(Order.id).where(is_first.not_in(select(paid)))
    if session.get_bind().name == "postgresql":
        assert_refused(session, statement)
        statement = select(Order.id).where(is_first.not_in(select(paid.as_boolean()).where(paid.is_not(None))))
    assert session.scalars(statement).all() == [1]


def test_the_bounds_of_between_convert_the_fields_in_a_function_without_a_type(session):
    assert found(session, func.nullif(payload["count"], payload["order"]).between(4, 10)) == [2, 3]
    assert found(session, func.nullif(payload["name"], payload["code"]).between("b", "c")) == [2]


def test_the_rows_of_a_result_are_refused(session):
    for rows in (session.query(Order.id).all(), session.execute(select(Order.id)).mappings()):
        with pytest.raises(qstore.InvalidInput, match="scalars"):
            payload["order"].not_in(rows)
    assert found(session, payload["order"].not_in(session.scalars(select(Order.id)))) == [3]


def test_both_sides_of_in_agree_if_one_is_a_function_of_fields(session):
    chosen = case((Other.id == 2, Other.payload["name"]), else_=Other.payload["code"])
    assert found(session, payload["name"].in_(select(chosen))) == [2]
    first = func.coalesce(payload["parent"], payload["order"])
    assert found(session, first.in_(select(Other.payload["order"]).where(Other.id == 2))) == [1, 2]

    largest = select(Other.payload["name"], func.max(Other.payload["count"])).group_by(Other.payload["name"])
    is_largest = sa.tuple_(payload["name"], payload["count"]).in_(largest)
    if session.get_bind().name == "sqlite":
        assert found(session, is_largest) == [2, 3]
    else:
        assert_refused(session, select(Message.id).where(is_largest))


def test_a_union_with_json_stays_json_behind_subqueries(session):
    union = sa.union_all(select(payload["code"].label("code")), select(Order.details["name"])).subquery()
    outer = select(union.c.code).subquery()
    expected = ["03", "12", "7", "ada", "cy"]
    for code in (union.c.code, outer.c.code):
        assert session.scalars(select(code).order_by(code)).all() == expected
        assert sorted(session.scalars(select(code).group_by(code))) == expected
        assert session.scalars(select(code).where(code.as_string() == "7")).all() == ["7"]
        assert session.scalars(select(code).join(Message, code == payload["code"]).order_by(code)).all() == expected[:3]
    names = session.query(payload["name"]).union(session.query(Order.details["name"]))
    assert sorted(name for (name,) in names) == ["ada", "bob", "cy"]


def test_a_column_without_a_type_is_written_as_json(session):
    orders = sa.table("orders", sa.column("id"), sa.column("details"))
    code = select(payload["code"]).where(Message.id == orders.c.id).scalar_subquery()
    session.execute(sa.update(orders).values(details=code))
    names = select(Message.id + 2, payload["name"]).where(Message.id == 1)
    session.execute(sa.insert(orders).from_select(["id", "details"], names))
    assert session.scalars(select(Order.details).order_by(Order.id)).all() == ["7", "12", "ada"]


def test_a_type_with_a_json_variant_is_json(session):
    session.execute(sa.update(Order).values(archive=select(payload["code"]).where(Message.id == 1).scalar_subquery()))
    assert session.scalars(select(sa.cast(Order.archive, sa.Text))).all() == ['"7"', '"7"']
    with right_or_refused_by_mariadb(session):
        assert found(session, sa.exists().where(Order.archive == payload["code"])) == [1]
        assert found(session, sa.exists().where(payload["code"] == Order.archive)) == [1]


@pytest.mark.filterwarnings("ignore:Column-expression-level unary")  # SQLAlchemy 2.1 prefers `select().distinct()`
@pytest.mark.parametrize("distinct", [sa.distinct, func.distinct], ids=["operator", "function"])
def test_not_in_skips_the_rows_without_a_value_also_with_distinct(session, distinct):
    parents = select(distinct(Other.payload["parent"]))
    assert found(session, Message.id.not_in(parents)) == [1, 3]
    assert found(session, payload["order"].not_in(parents)) == [1, 3]
    names = select(distinct(payload["name"]))
    with right_or_refused_by_mariadb(session):
        assert session.scalars(select(Order.id).where(Order.details["name"].not_in(names))).all() == [2]
    assert sorted(session.scalars(names)) == ["ada", "bob"]
    assert session.scalar(select(func.count(distinct(payload["name"])))) == 2


@pytest.mark.parametrize("session", ["sqlite", MYSQL], indirect=True)
def test_a_quotient_and_a_product_with_a_column_on_the_left_are_floats(session):
    count = select(Other.payload["count"]).where(Other.id == 1).scalar_subquery()
    thirds = [Message.id / divisor for divisor in (payload["count"], func.abs(payload["count"]), count)]
    row = session.execute(select(*thirds, Message.id * payload["price"]).where(Message.id == 1)).one()
    assert repr(tuple(row)) == repr((1 / 3, 1 / 3, 1 / 3, 1.5))


def test_the_column_of_a_window_beside_json_is_right_or_refused(session):
    first = select(func.first_value(payload["name"]).over(order_by=Message.id).label("name")).subquery()
    query = select(Order.id).join_from(first, Order, first.c.name == Order.details["name"]).distinct()
    if session.get_bind().name == "postgresql":
        assert session.scalars(query).all() == [1]
    else:
        assert_refused(session, query)
        assert_refused(session, select(Order.id).where(Order.details["name"].not_in(select(first.c.name))))


def test_a_subquery_that_is_read_without_its_columns_gives_json_or_is_refused(session):
    codes = select(payload["code"].label("code")).where(Message.id == 1).subquery()
    by_name = select(sa.column("code", sa.JSON)).select_from(codes)
    if session.get_bind().name == "sqlite":
        for query in (by_name, select("*").select_from(codes), select(sa.text("*")).select_from(codes)):
            assert_refused(session, query)
    else:
        assert session.scalar(by_name) == "7"
    assert session.scalar(select(func.count()).select_from(codes)) == 1
    assert session.scalar(select(sa.exists().where(codes.c.code == "7")))


def test_not_in_skips_the_rows_without_a_value_also_behind_case_and_coalesce(session):
    parent = Other.payload["parent"]
    chosen = case((Other.id == 2, Other.payload["missing"]), else_=parent)
    for column in (chosen, func.coalesce(Other.payload["missing"], parent)):
        assert found(session, payload["order"].not_in(select(column))) == [1, 3]
        assert found(session, Message.id.not_in(select(column))) == [1, 3]
