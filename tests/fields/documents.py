"""Random documents, and a row of the application's table for each document.

Each field has one type, or else is null or missing, so that Python's answer is beyond doubt. The values sit where texts
and numbers disagree: 9 and 10, negative numbers, integers that no float can hold, "Ann" and "Ann Lee".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from typing import Any

ROW_COUNT = 24
COMPLETE_ROWS = 8
"""The first rows have a value in each field at the top of the document, and in each column."""

MISSING = object()
LONG = 1234567890123456789


class Kind(Enum):
    NUMBER = auto()
    LONG = auto()
    TEXT = auto()
    TIME = auto()
    BOOLEAN = auto()
    LIST = auto()
    OBJECT = auto()


NUMBERS = [9, 10, 100, 17, 17.0, 2.5, 0, -0.75, -3, -20]
"""The fractions are exact in binary and in decimal, so sums and products are the same on each database."""
INTEGERS = [9, 10, 17, 200]
DIVISORS = [2, 4, 8]
LONGS = [5, LONG, LONG + 1, -LONG]
NAMES = ["17", "9", "Ann", "Ann Lee", "Bob", "Dée", "O'Neil", "true"]
"""Each usual collation sorts these texts as Python does."""
LOOKALIKES = ["17", "true", "null", "[1]", '{"a":1}', '"a"', "", "Ann", 'say "hi"']
TIMES = ["2027-01-01T09:00:00Z", "2027-01-01T10:30:00Z", "2027-01-02T00:00:00Z", "2027-11-03T23:59:59Z"]
BOOLEANS = [True, False]
TAGS = [[], ["rain"], ["rainbow"], ["rain", "wind"], ["wind", "rain"], ["föhn", "rainbow"], ["17", "[1]"]]
SIZES = [[], [1], [11, 12], [1, 2], [2, 1], [2.5, 17.0]]
USERS = [{}, {"age": 9}, {"age": 10, "city": "Bob"}, {"city": "Bob", "age": 10}, {"city": "Dée", "age": 100}]


@dataclass(frozen=True)
class Field:
    """A place in each document. The empty path stands for the whole value."""

    path: tuple[str | int, ...]
    kind: Kind
    values: Sequence[Any]

    def read(self, document: Any) -> Any:
        """Return the value, None for null, or MISSING."""
        for subscript in self.path:
            try:
                document = document[subscript]
            except LookupError, TypeError:
                return MISSING
        return document


TOP_FIELDS = {
    "n": Field(("n",), Kind.NUMBER, NUMBERS),
    "m": Field(("m",), Kind.NUMBER, INTEGERS),
    "step": Field(("step",), Kind.NUMBER, DIVISORS),
    "big": Field(("big",), Kind.LONG, LONGS),
    "parent": Field(("parent",), Kind.LONG, LONGS),
    "name": Field(("name",), Kind.TEXT, NAMES),
    "note": Field(("note",), Kind.TEXT, LOOKALIKES),
    "at": Field(("at",), Kind.TIME, TIMES),
    "ok": Field(("ok",), Kind.BOOLEAN, BOOLEANS),
    "seen": Field(("seen",), Kind.BOOLEAN, BOOLEANS),
    "tags": Field(("tags",), Kind.LIST, TAGS),
    "sizes": Field(("sizes",), Kind.LIST, SIZES),
    "user": Field(("user",), Kind.OBJECT, USERS),
}
FIELDS = [
    *TOP_FIELDS.values(),
    Field(("user", "age"), Kind.NUMBER, [9, 10, 100]),
    Field(("user", "city"), Kind.TEXT, ["Bob", "Dée"]),
    Field(("tags", 0), Kind.TEXT, ["rain", "wind", "17"]),
]
WHOLE_VALUES = {
    "counters": Field((), Kind.NUMBER, NUMBERS),
    "texts": Field((), Kind.TEXT, NAMES + LOOKALIKES),
    "flags": Field((), Kind.BOOLEAN, BOOLEANS),
}

COLUMNS: dict[str, tuple[Kind, Sequence[Any]]] = {
    "quantity": (Kind.NUMBER, [2, 9, 10, 17, 100]),
    "weight": (Kind.NUMBER, [2.5, 9.0, 17.0, -0.75, 50.0]),
    "reference": (Kind.LONG, LONGS),
    "name": (Kind.TEXT, [*NAMES, "[1]"]),
    "due": (Kind.TIME, TIMES),
    "paid": (Kind.BOOLEAN, BOOLEANS),
}
"""The columns of the application's table, apart from `id` and the JSON column `details`."""


@dataclass(frozen=True)
class Row:
    """A stored document or whole value, and the application's order with the same number."""

    number: int
    document: Any
    order: dict[str, Any]


def random_orders(chance: Random) -> list[dict[str, Any]]:
    orders = []
    for number in range(1, ROW_COUNT + 1):
        columns = {name: _value_or_null(chance, number, values) for name, (_, values) in COLUMNS.items()}
        details = {"name": chance.choice(NAMES), "m": chance.choice(INTEGERS)}
        orders.append({"id": number, "details": details, **columns})
    return orders


def random_documents(chance: Random, orders: list[dict[str, Any]]) -> list[Row]:
    rows = []
    for order in orders:
        document = {"i": order["id"]}
        for name, field in TOP_FIELDS.items():
            value = _value_or_null(chance, order["id"], field.values)
            if value is not None or chance.random() < 0.5:
                document[name] = value
        rows.append(Row(order["id"], document, order))
    return rows


def random_values(chance: Random, orders: list[dict[str, Any]], field: Field) -> list[Row]:
    return [Row(order["id"], _value_or_null(chance, order["id"], field.values), order) for order in orders]


def _value_or_null(chance: Random, number: int, values: Sequence[Any]) -> Any:
    if number > COMPLETE_ROWS and chance.random() < 0.3:
        return None
    return chance.choice(values)
