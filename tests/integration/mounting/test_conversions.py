"""An index changes no result of a conversion or comparison on random valid and broken documents, and fails no write."""

import json
import random

import pytest
from sqlalchemy import Index, MetaData, insert, or_, select

import qstore
from qstore.orm.fields import ConvertedField, convert, why_unindexable
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow

NUMBERS = [
    *("0", "-0", "1", "17", "-5", "17.0", "19.90", "-0.004", "9999.996", "1e2", "1E+2", "2.5e-3", "1e39", "1e-60"),
    *("1e307", "1e308", "-1.5e308", "0.30000000000000004", "1" + "0" * 30, "999999999999999999"),
    *(str(sign * (2**63 + offset)) for sign in (1, -1) for offset in (-2, -1, 0, 1)),
]
TEXTS = [
    *("", " ", "ada", "null", "true", "ü😀"),
    *(" 7", "7\n", "+7", "07", "0x7", "1_0", "NaN", "inf", "7.", ".5", "1e999"),
]
OTHERS = [
    *("true", "false", "null", "[]", "[1, 2]", '{"b":1,"a":null}'),
    *(r'"\u0000"', r'"\u0037"', r'"\\u"', r'"a\"b"', r'"\u0061da"'),
]
NEIGHBOURS = [
    *('"text"', '"ada"', "null", r'"\ud83d"', r'"\ude00"', r'"\ud83d\ude00"', r'"\\ud83d"', r'"\u0000"', r'"\u00fc"'),
    *('"1e999999"', "[" * 60 + "]" * 60, "[[]," * 60 + "1" + ",1]" * 60, "[" + '["]"],' * 120 + "1]"),
]
USUAL_DOCUMENTS = {
    f'{{"v":{value},"in":{{"v":{value}}}}}'
    for value in ('"ada"', r'"\u0061da"', '"ü😀"', r'"a\"b"', "true", "17", "1e2", '{"b":1,"a":null}', str(2**63 - 1))
}
"""A match for each comparison, whatever the seed."""


def random_value(chance):
    number = chance.choice([*NUMBERS, *[str(chance.randrange(-(10**19), 10**19))] * 9])
    return chance.choice(
        [
            number,
            f'"{number}"',
            json.dumps(chance.choice(TEXTS), ensure_ascii=chance.random() < 0.5),
            chance.choice(OTHERS),
        ]
    )


def random_document(chance):
    nested = chance.choice([f'{{"v": {random_value(chance)}}}'] * 5 + [random_value(chance)])
    fields = [f'"v":{random_value(chance)}', f'"in":{nested}', f'"other": {chance.choice(NEIGHBOURS)}', '"v":1']
    document = "{" + ",".join(chance.sample(fields, chance.randint(0, 4))) + "}"
    place = chance.randrange(len(document))
    broken = document[:place] + chance.choice(["", '"', "}", ",", "\\", "x"]) + document[place + 1 :]
    return chance.choice([document, document, document, broken])


CONVERSIONS = {"as_string": (), "as_integer": (), "as_float": (), "as_numeric": (6, 2), "as_boolean": ()}
COMPARISONS = {
    "text": lambda field: field == "ada",
    "text beyond ASCII": lambda field: field == "ü😀",
    "text with an escape": lambda field: field == 'a"b',
    "text of a boolean": lambda field: field == "true",
    "text of a number": lambda field: field == "100",
    "text of an object": lambda field: field == '{"a": null, "b": 1}',
    "other text": lambda field: field != "ada",
    "NOT": lambda field: ~(field == "ada"),
    "OR": lambda field: or_(field == "ada", field == 17),
    "unknown": lambda field: (field == "ada").is_(None),
    "IN": lambda field: field.in_(["ada", "7"]),
    "number": lambda field: field == 17,
    "long integer": lambda field: field == 2**63 - 1,
    "greater": lambda field: field > 1.5,
    "boolean": lambda field: field == True,  # noqa: E712  this is SQL
    "missing": lambda field: field.is_(None),
    "as_integer": lambda field: field.as_integer() < 18,
    "as_numeric": lambda field: field.as_numeric(6, 2) >= 17,
}


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        yield engine


@pytest.fixture
def stores(engine):
    metadata = MetaData()
    stores = qstore.mount(metadata)
    metadata.create_all(engine)
    return stores


def create_indexes(connection, model, attribute, path, conversions=CONVERSIONS):
    """Index each conversion of a field that the database can index."""
    for conversion in conversions:
        field = ConvertedField(path, conversion, CONVERSIONS[conversion])
        if why_unindexable(field, attribute, connection.dialect) is None:
            name = f"by_{len(model.__table__.indexes)}_{model.__name__}".lower()
            Index(name, convert(getattr(model, attribute), field)).create(connection)


def expressions_of(document, path):
    """Return the conversions and the comparisons of a field, by name."""
    field = document
    for subscript in path:
        field = field[subscript]
    conversions = {name: getattr(field, name)(*arguments) for name, arguments in CONVERSIONS.items()}
    return conversions, {name: compare(field) for name, compare in COMPARISONS.items()}


def results_of(connection, key, document, path):
    """Return the result of each conversion and comparison for each document. A filter must agree with its column."""
    conversions, comparisons = expressions_of(document, path)
    results = {}
    for name, conversion in conversions.items():
        results[name] = dict(connection.execute(select(key, conversion)).all())
        assert any(found is not None for found in results[name].values()), name
    for name, comparison in comparisons.items():
        answers = dict(connection.execute(select(key, comparison)).all())
        matches = {stored for stored, is_match in answers.items() if is_match}
        assert set(connection.scalars(select(key).where(comparison))) == matches, name
        results[f"comparison: {name}"] = answers
    return results


def test_a_filter_a_subquery_and_an_index_give_the_results_of_a_selected_field(engine, stores):
    chance = random.Random(seed_of(1))
    documents = sorted({random_document(chance) for _ in range(200)} | USUAL_DOCUMENTS)
    kinds = ["json"] * 8 + ["text", "xml"]
    messages = [
        {"payload_type": "json" if document in USUAL_DOCUMENTS else chance.choice(kinds), "payload_data": document}
        for document in documents
    ]
    values = [document.encode() for document in documents] + [b'{"v":"ada\xff"}', b'{"v":"ada"}\0', b""]
    message = stores.QueueMessage
    entry = stores.KvEntry
    paths = [("v",), ("in", "v"), (("in", "v"),)]
    fields = [(message.payload_data, message.payload, path) for path in paths]
    fields.append((entry.value, entry.value_json, ("v",)))
    with engine.begin() as connection:
        connection.execute(insert(message).values(enqueued_at=0, visible_at=0), messages)
        stores.localkv(connection).put_many({str(place): value for place, value in enumerate(values)})
        without_indexes = [results_of(connection, *field) for field in fields]

        selected = select(message.payload_data, message.payload).subquery().c
        assert results_of(connection, selected.payload_data, selected.payload, ("v",)) == without_indexes[0]

        for path in paths:
            create_indexes(connection, message, "payload", path)
        create_indexes(connection, entry, "value_json", ("v",))
        for field, expected in zip(fields, without_indexes, strict=True):
            assert results_of(connection, *field) == expected, field


EXTREME_VALUES = [
    *(10**4299, -(10**400), 1.7e308, 5e-324, 10**40, "\0", "ü\n" * 15_000, [[1] * 10_000]),
    *("9" * 20_000, "0." + "1" * 20_000, "9" * 300 + "e300", "9e307", "99e307", "1e-999", "1e999", "1e-99999"),
]


def nested(levels):
    """Return lists in lists, which end one by one."""
    return json.loads("[" * levels + "1" + ",1]" * levels)


def test_an_index_on_a_number_or_a_boolean_lets_each_write_succeed(engine, stores):
    conversions = [name for name in CONVERSIONS if name != "as_string"]
    models = {stores.QueueMessage: "payload", stores.TransportMessage: "payload", stores.KvEntry: "value_json"}
    with engine.begin() as connection:
        for model, attribute in models.items():
            path = ("data", "v") if model is stores.TransportMessage else ("v",)
            create_indexes(connection, model, attribute, path, conversions)
    for value in [*EXTREME_VALUES, nested(150)]:
        stores.localqueue(engine).send({"v": value})
        stores.transport(engine).publish("group", qstore.Event(kind="paid", data={"v": value}))
        stores.localkv(engine).put("key", json.dumps({"v": value}).encode())
    stores.localqueue(engine).send({"v": nested(800)})
    stores.localkv(engine).put("key", bytes(range(256)))


def test_a_long_text_stays_whole(engine, stores):
    text = "ü\n" * 15_000
    stores.localqueue(engine).send({"v": text})
    with engine.connect() as connection:
        assert connection.scalar(select(stores.QueueMessage.payload["v"].as_string())) == text
