"""What a field shares with JSONB: None, `has_key`, `contains` and custom operators. Also the type of a result."""

import json

import pytest
import sqlalchemy as sa
from sqlalchemy import func, select
from sqlalchemy.exc import DBAPIError, StatementError
from sqlalchemy.orm import Session

import qstore
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

metadata = sa.MetaData()
stores = qstore.mount(metadata, stores=["localqueue", "localkv"])
Message, Entry = stores.QueueMessage, stores.KvEntry
payload, value = Message.payload, Entry.value_json

only_sqlite = pytest.mark.parametrize("engine", ["sqlite"], indirect=True)


@pytest.fixture
def session(engine):
    metadata.create_all(engine)
    with Session(engine) as session:
        yield session


def send(session, *payloads):
    stores.localqueue(session).send_many(payloads)


def found(session, condition, **parameters):
    return session.scalars(select(Message.id).where(condition).order_by(Message.id), parameters).all()


def keys(session, condition):
    return session.scalars(select(Entry.key).where(condition).order_by(Entry.key)).all()


def test_a_whole_value_is_none_only_if_it_is_broken(session):
    stores.localkv(session).put_many({"broken": b"{", "null": b"null", "object": b'{"a": null}'})
    assert keys(session, value.is_(None)) == ["broken"]
    assert keys(session, value["a"].is_(None)) == ["broken", "null", "object"]


def test_a_query_tests_the_field_by_which_it_groups(session):
    send(session, {"admin": 4}, {"admin": None}, {})
    admin = payload["admin"]
    groups = select(sa.case((admin.is_(None), "user"), else_="admin"), func.count()).group_by(admin)
    assert sorted(map(tuple, session.execute(groups))) == [("admin", 1), ("user", 2)]


def test_has_key_tells_null_from_a_missing_field(session):
    users = [{"phone": None}, {"phone": "1"}, ["phone"], "phone", {"fax": "phone"}, ["phones"], 5, None]
    send(session, *({"user": user} for user in users), {})
    assert found(session, payload["user"].has_key("phone")) == [1, 2, 3, 4]
    assert found(session, ~payload["user"].has_key("phone")) == [5, 6, 7, 8, 9]
    assert found(session, ~payload.has_key("user")) == [9]


def test_a_broken_row_contains_nothing(session):
    stores.localkv(session).put_many({"broken": b"not json", "order": b'{"tags": ["a", "b"], "to": {"x": 1}}'})
    conditions = [value["tags"].contains("a"), value["tags"].contains(["b"]), value.contains({"to": {}})]
    for condition in (*conditions, value["to"].has_key("x"), value["tags"].contains(value["tags"])):
        assert keys(session, condition) == ["order"]


def nested(levels, innermost):
    return innermost if levels == 0 else {"a": nested(levels - 1, innermost), "b": levels}


def test_contains_finds_a_part_in_each_level(session):
    send(session, nested(3, [1, 2]), nested(3, [1, 3]))
    wanted = {"a": {"a": {"a": [2]}}}
    assert found(session, payload.contains(wanted)) == [1]
    assert found(session, payload.contains(sa.bindparam("wanted")), wanted=wanted) == [1]


def test_contains_does_not_find_a_list_in_parts_of_two_lists(session):
    send(session, {"grid": [[1], [2]]}, {"grid": [[2, 1]]})
    wanted = {"grid": [[1, 2]]}
    for condition in (payload.contains(wanted), payload.contains(sa.bindparam("wanted"))):
        if getattr(session.get_bind().dialect, "is_mariadb", False):
            with pytest.raises(StatementError, match="MariaDB cannot search for a list in a list"):
                found(session, condition, wanted=wanted)
        else:
            assert found(session, condition, wanted=wanted) == [2]
    assert found(session, payload["grid"][0].contains([1, 2])) == [2]


def test_a_converted_field_in_a_tuple_tells_long_integers_apart(session):
    send(session, {"id": 2**60}, {"id": 2**60 + 1}, {"id": 5})
    pair = sa.tuple_(Message.payload_type, payload["id"].as_integer())
    assert found(session, pair.in_([("json", 2**60), ("json", 5)])) == [1, 3]


@only_sqlite
def test_sqlite_fails_at_a_parameter_with_too_many_levels(session):
    send(session, nested(5, [1, 2]))
    with pytest.raises(DBAPIError, match="more than 4 levels"):
        found(session, payload.contains(sa.bindparam("wanted")), wanted=nested(5, [1]))


@pytest.mark.parametrize("engine", ["sqlite", MYSQL], indirect=True)
def test_an_operator_that_json_lacks_gets_the_value(session):
    send(session, {"file": "a.pdf", "flags": 3}, {"file": "b.png", "flags": 1}, {"file": None})
    file = payload["file"]
    assert found(session, file.op("LIKE")("%.pdf")) == [1]
    assert found(session, file.op("!=")("a.pdf")) == [2]
    assert found(session, sa.literal("a.pdf").bool_op("=")(file)) == [1]
    assert found(session, payload["flags"].op("&")(2) == 2) == [1]


@pytest.mark.parametrize("engine", ["sqlite", POSTGRESQL], indirect=True)
def test_the_double_arrow_returns_a_plain_value(session):
    if session.get_bind().dialect.server_version_info < (3, 38):
        pytest.skip("SQLite has this operator since version 3.38")
    send(session, {"status": "paid"}, {"status": "open"})
    status = payload.op("->>")("status")
    assert session.scalars(select(status).where(status == "paid")).all() == ["paid"]


@pytest.mark.parametrize("engine", [POSTGRESQL], indirect=True)
def test_postgresql_joins_two_lists_as_its_refusal_advises(session):
    send(session, {"to": ["a"], "cc": ["b"]})
    assert session.scalar(select(payload["to"].op("||")(payload["cc"]))) == ["a", "b"]


@pytest.mark.parametrize("engine", ["sqlite", POSTGRESQL], indirect=True)
def test_a_computed_float_stays_a_float(session):
    send(session, {"price": 10.0, "count": 10_000})
    price, count = payload["price"], payload["count"]
    of_floats = [price * 3, price + 1, 1 - price, price % 4, count * 2.0, func.coalesce(price, 0)]
    assert repr(tuple(session.execute(select(*of_floats)).one())) == repr((30.0, 11.0, -9.0, 2.0, 20_000.0, 10.0))
    assert repr(tuple(session.execute(select(func.sum(price), func.sum(count * 3))).one())) == repr((10.0, 30_000))


@only_sqlite
def test_the_sql_of_a_selected_text_gives_a_text(session):
    titles = ["ada", "£ 5 © Dée", "\ufffd", "😀", "cut \ud83d"]
    stores.localkv(session).put_many({str(key): json.dumps({"t": title}).encode() for key, title in enumerate(titles)})
    behind_subquery = select(Entry.key, value["t"].label("t")).subquery()
    for query in (select(value["t"]).order_by(Entry.key), select(behind_subquery.c.t).order_by(behind_subquery.c.key)):
        sql = query.compile(session.get_bind(), compile_kwargs={"literal_binds": True})
        assert session.connection().exec_driver_sql(str(sql)).scalars().all()[:-1] == titles[:-1]
        assert session.scalars(query).all() == titles
