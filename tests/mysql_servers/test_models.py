"""Queries of the models on MySQL: the conversions of a payload's values, and comparisons of texts."""

from decimal import Decimal

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, select

import qstore
from tests.support import mysql

pytestmark = pytest.mark.mysql

CONVERTED = [
    (-5, ("-5", -5, -5.0, Decimal(-5), None)),
    (2.675, ("2.675", None, 2.675, Decimal("2.68"), None)),
    (2**63 - 1, (str(2**63 - 1), 2**63 - 1, 2.0**63, None, None)),
    (2**63, (str(2**63), None, 2.0**63, None, None)),
    ("7", ("7", 7, 7.0, Decimal(7), None)),
    ("7\n", ("7\n", None, None, None, None)),
    ("ü😀", ("ü😀", None, None, None, None)),
    (True, ("true", None, None, None, True)),
    (None, (None, None, None, None, None)),
]


def test_conversions_and_exact_texts():
    stores = qstore.mount(MetaData())
    message = stores.QueueMessage
    value = message.payload["v"]
    columns = value.as_string(), value.as_integer(), value.as_float(), value.as_numeric(6, 2), value.as_boolean()
    with mysql.temporary(mysql.database()) as url, create_engine(url, poolclass=NullPool).begin() as connection:
        queue = stores.localqueue(connection)
        queue.send_many([{"v": sent} for sent, _ in CONVERTED])
        assert connection.execute(select(*columns).order_by(message.id)).all() == [row for _, row in CONVERTED]
        ids = queue.send_many([{"v": text} for text in ("ada", "Ada", "ada ")])
        assert connection.scalars(select(message.id).where(value == "ada")).all() == [ids[0]]


def test_patterns_match_the_characters_of_a_group_id():
    stores = qstore.mount(MetaData())
    group = stores.TransportMessage.group_id
    conditions = [
        group.like("Zo_"),
        group.not_like("b%"),
        group.ilike("zOË"),
        ~group.icontains("BO"),
        group.regexp_match("^Z..$"),
        group.startswith("Zoë"),
    ]
    with mysql.temporary(mysql.database()) as url, create_engine(url, poolclass=NullPool).begin() as connection:
        stores.transport(connection).publish_many((name, qstore.Event(kind="placed")) for name in ("Zoë", "bob"))
        for condition in conditions:
            assert connection.scalars(select(group).where(condition)).all() == ["Zoë"], condition
        assert connection.scalars(select(group).where(group.like("zo_"))).all() == []
