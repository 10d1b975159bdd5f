"""Random documents as pydantic writes them, and a row of the application's table for each document.

Each field has one type, or else is null or missing, so that Python's answer is beyond doubt. The values sit where texts
and numbers disagree: 9 and 10, negative numbers, integers that no float can hold, "Ann" and "Ann Lee".
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from enum import Enum, auto
from random import Random
from typing import Any
from uuid import UUID

from pydantic import BaseModel

ROW_COUNT = 24
COMPLETE_ROWS = 8
"""The first rows have a value in each field at the top of the document, and in each column."""

MISSING = object()
"""A field that a document lacks. As a whole value, a broken row."""
LONG = 1234567890123456789


class Kind(Enum):
    NUMBER = auto()
    LONG = auto()
    TEXT = auto()
    TIME = auto()
    UUID = auto()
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
TIMES = [
    *map(
        datetime.fromisoformat,
        [
            "2027-01-02T12:00:00Z",
            "2027-01-02T12:00:00.5Z",
            "2027-01-02T11:59:59.999999Z",
            "2027-01-02T14:00:00+02:00",
            "2027-01-02T06:30:00.000001-05:30",
            "2027-01-03T01:00:00+14:00",
            "2027-01-02T12:00:00",
            "2027-01-02T00:00:00.25",
            "2027-01-01T19:00:00-05:00",
            "1969-12-31T23:30:00.75-01:00",
            "1950-06-01T00:00:00+01:00",
        ],
    ),
    date(2027, 1, 2),
    date(2028, 2, 29),
]
"""Several are the same instant, and their texts have another order than the instants."""
DAYS = [date(2027, 1, 1), date(2027, 1, 2), date(2027, 11, 3)]
UUIDS = [
    UUID("0b9f6c1e-52d7-4a38-9c41-7e5d2f80a6b3"),
    UUID("f47ac10b-58cc-4372-a567-0e02b2c3d479"),
    UUID("12345678-1234-4234-8234-123456789012"),
    UUID("12345678-1234-4234-8234-123456789013"),
]
"""The digits of the last two are the same float."""
BOOLEANS = [True, False]
TAGS = [[], ["rain"], ["rainbow"], ["rain", "wind"], ["wind", "rain"], ["föhn", "rainbow"], ["17", "[1]"]]
SIZES = [[], [1], [11, 12], [1, 2], [2, 1], [2.5, 17.0]]
USERS = [{}, {"age": 9}, {"age": 10, "city": "Bob"}, {"city": "Bob", "age": 10}, {"city": "Dée", "age": 100}]
USERS += [{"age": None, "city": "Bob"}]
GRIDS = [[], [[]], [[1, 2]], [[1], [2]], [[2, 1], [11]], [[1, None]]]
LINES = [
    [],
    [{"sku": "Ann", "sizes": [1, 2], "gift": True}],
    [{"sku": "Ann", "sizes": [], "gift": None}, {"sku": "Bob", "sizes": [2, 1], "gift": False}],
    [{"sku": "Bob", "sizes": [1]}, {"sku": "Dée", "sizes": [2, 11], "gift": True}],
    [{"sku": "Ann Lee", "sizes": [11], "gift": False}, {"sku": "Ann", "sizes": [1], "gift": False}],
]


class Line(BaseModel):
    sku: str
    sizes: list[int]
    gift: bool | None = None


class Document(BaseModel):
    i: int
    n: int | float | None = None
    m: int | None = None
    step: int | None = None
    big: int | None = None
    parent: int | None = None
    name: str | None = None
    note: str | None = None
    at: datetime | date | None = None
    until: datetime | date | None = None
    day: date | None = None
    owner: UUID | None = None
    buyer: UUID | None = None
    ok: bool | None = None
    seen: bool | None = None
    tags: list[str] | None = None
    sizes: list[int | float] | None = None
    grid: list[list[int | None]] | None = None
    lines: list[Line] | None = None
    user: dict[str, int | str | None] | None = None


def instant(text: str) -> datetime:
    """Read an ISO text. A text without an offset is in UTC, and a date is its midnight."""
    time = datetime.fromisoformat(text)
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)


INSTANTS = sorted({instant(time.isoformat()) for time in TIMES})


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
    "until": Field(("until",), Kind.TIME, TIMES),
    "day": Field(("day",), Kind.TIME, DAYS),
    "owner": Field(("owner",), Kind.UUID, UUIDS),
    "buyer": Field(("buyer",), Kind.UUID, UUIDS),
    "ok": Field(("ok",), Kind.BOOLEAN, BOOLEANS),
    "seen": Field(("seen",), Kind.BOOLEAN, BOOLEANS),
    "tags": Field(("tags",), Kind.LIST, TAGS),
    "sizes": Field(("sizes",), Kind.LIST, SIZES),
    "grid": Field(("grid",), Kind.LIST, GRIDS),
    "lines": Field(("lines",), Kind.LIST, LINES),
    "user": Field(("user",), Kind.OBJECT, USERS),
}
FIELDS = [
    *TOP_FIELDS.values(),
    Field(("user", "age"), Kind.NUMBER, [9, 10, 100]),
    Field(("user", "city"), Kind.TEXT, ["Bob", "Dée"]),
    Field(("tags", 0), Kind.TEXT, ["rain", "wind", "17"]),
    Field(("lines", 0, "sku"), Kind.TEXT, ["Ann", "Bob"]),
    Field(("lines", 1, "sizes"), Kind.LIST, [[1], [2, 1], [2, 11]]),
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
    "due": (Kind.TIME, INSTANTS),
    "customer": (Kind.UUID, UUIDS),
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
        fields = {"i": order["id"]}
        for name, field in TOP_FIELDS.items():
            value = _value_or_null(chance, order["id"], field.values)
            if value is not None or chance.random() < 0.5:
                fields[name] = value
        document = json.loads(Document(**fields).model_dump_json(exclude_unset=True))
        rows.append(Row(order["id"], document, order))
    return rows


def random_values(chance: Random, orders: list[dict[str, Any]], field: Field) -> list[Row]:
    """The last row is broken."""
    values = [_value_or_null(chance, order["id"], field.values) for order in orders[:-1]]
    return [Row(order["id"], value, order) for order, value in zip(orders, [*values, MISSING], strict=True)]


def _value_or_null(chance: Random, number: int, values: Sequence[Any]) -> Any:
    if number > COMPLETE_ROWS and chance.random() < 0.3:
        return None
    return chance.choice(values)
