"""The conversions of JSON values give the results of their plain forms, on random valid and broken documents."""

import json
import random

import pytest
from sqlalchemy import MetaData, insert, select

import qstore
from tests.integration.mounting import plain_conversions as plain
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow

metadata = MetaData()
stores = qstore.mount(metadata)
Message, Entry = stores.QueueMessage, stores.KvEntry

NUMBERS = [
    *("0", "-0", "1", "17", "-5", "17.0", "19.90", "-0.004", "9999.996", "1e2", "1E+2", "2.5e-3", "1e39", "1e-60"),
    *("1e307", "1e308", "-1.5e308", "0.30000000000000004", "1" + "0" * 30, "999999999999999999"),
    *(str(sign * (2**63 + offset)) for sign in (1, -1) for offset in (-2, -1, 0, 1)),
]
TEXTS = [
    "",
    " ",
    "ada",
    "null",
    "true",
    " 7",
    "7\n",
    "+7",
    "07",
    "0x7",
    "1_0",
    "NaN",
    "inf",
    "7.",
    ".5",
    "1e999",
    "ü😀",
]
OTHERS = ["true", "false", "null", "[]", "[1, 2]", '{"b":1,"a":null}', r'"\u0000"', r'"\u0037"', r'"\\u"', r'"a\"b"']
NEIGHBOURS = ['"text"', "null", r'"\ud83d"', r'"\u0000"', r'"\u00fc"', "[" * 60 + "]" * 60]


def random_value(chance):
    number = chance.choice([*NUMBERS, *[str(chance.randrange(-(10**19), 10**19))] * 9])
    return chance.choice([number, f'"{number}"', json.dumps(chance.choice(TEXTS)), chance.choice(OTHERS)])


def random_document(chance):
    nested = chance.choice([f'{{"v": {random_value(chance)}}}'] * 5 + [random_value(chance)])
    fields = [f'"v":{random_value(chance)}', f'"in":{nested}', f'"other": {chance.choice(NEIGHBOURS)}', '"v":1']
    document = "{" + ",".join(chance.sample(fields, chance.randint(0, 4))) + "}"
    place = chance.randrange(len(document))
    broken = document[:place] + chance.choice(["", '"', "}", ",", "\\", "x"]) + document[place + 1 :]
    return chance.choice([document, document, document, broken])


def check(connection, key, values):
    for value in values:
        pairs = [
            (value.as_string(), plain.as_string(value)),
            (value.as_integer(), plain.as_integer(value)),
            (value.as_float(), plain.as_float(value)),
            (value.as_numeric(6, 2), plain.as_numeric(value, 6, 2)),
        ]
        for conversion, expectation in pairs:
            rows = connection.execute(select(key, conversion, expectation)).all()
            assert any(found is not None for _, found, _ in rows)
            for document, found, expected in rows:
                is_float = isinstance(expected, float)  # the plain form keeps only 15 digits in an old SQLite
                assert found == (pytest.approx(expected, rel=1e-14, abs=0) if is_float else expected), document


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_each_conversion_equals_its_plain_form(database, tmp_path):
    chance = random.Random(seed_of(1))
    documents = sorted({random_document(chance) for _ in range(300)})
    kinds = ["json"] * 8 + ["text", "xml"]
    messages = [{"payload_type": chance.choice(kinds), "payload_data": document} for document in documents]
    with empty_database(database, tmp_path / "host.sqlite") as engine:
        metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(insert(Message).values(enqueued_at=0, visible_at=0), messages)
            stores.localkv(connection).put_many({str(place): text.encode() for place, text in enumerate(documents)})
            payload = Message.payload
            check(connection, Message.payload_data, [payload["v"], payload["in"]["v"], payload["in", "v"]])
            check(connection, Entry.value, [Entry.value_json["v"]])
            selected = select(Message.payload_data, payload).subquery().c
            check(connection, selected.payload_data, [selected.payload["v"]])


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_a_long_text_stays_whole(database, tmp_path):
    text = "ü\n" * 15_000
    with empty_database(database, tmp_path / "host.sqlite") as engine:
        metadata.create_all(engine)
        stores.localqueue(engine).send({"v": text})
        with engine.connect() as connection:
            assert connection.scalar(select(Message.payload["v"].as_string())) == text
