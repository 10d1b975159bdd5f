"""An application that stores the same documents in each place that has fields."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import DATETIME
from sqlalchemy.dialects.postgresql import JSONB

import qstore
from tests.fields.documents import (
    FIELDS,
    MISSING,
    WHOLE_VALUES,
    Field,
    Row,
    random_documents,
    random_orders,
    random_values,
)

metadata = sa.MetaData()
stores = qstore.mount(metadata)
tasks = qstore.Tasks(metadata)
value_stores = {name: qstore.mount(metadata, prefix=f"{name}_", stores="localkv") for name in WHOLE_VALUES}
orders = sa.Table(
    "orders",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("quantity", sa.Integer),
    sa.Column("weight", sa.Double),
    sa.Column("reference", sa.BigInteger),
    sa.Column("name", sa.String(50)),
    sa.Column("due", sa.DateTime(timezone=True).with_variant(DATETIME(fsp=6), "mysql", "mariadb")),
    sa.Column("customer", sa.Uuid),
    sa.Column("paid", sa.Boolean),
    sa.Column("details", sa.JSON().with_variant(JSONB(), "postgresql")),  # its type json has no equality
    sa.Column("day", sa.Date),
)
marks = sa.Table(
    "marks",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("mark", sa.Integer),
)
"""A table that no condition reads. MySQL cannot write to a table that a subquery of the statement reads."""


@tasks.task(name="record")
def record(**fields: Any) -> None: ...


@dataclass(frozen=True)
class Source:
    """A model with documents or whole values. Queries call the model `Model`, its JSON `p`, and a row's number `i`."""

    name: str
    engine: sa.Engine
    model: Any
    json: Any
    number: Any
    rows: list[Row]
    fields: Sequence[Field]
    writable_column: str | None
    """A numeric column that an UPDATE may set. None if the model is read-only."""
    database: str
    """One of sqlite, turso, postgresql, mysql and mariadb."""
    sorts_by_code_point: bool
    """Whether the database sorts all texts as Python does."""


@contextmanager
def filled_sources(engine: sa.Engine, seed: int) -> Iterator[list[Source]]:
    """Create and fill the tables in an empty database."""
    if engine.name == "postgresql":
        sa.event.listen(engine, "do_connect", _leave_utc)
    chance = Random(seed)
    order_rows = random_orders(chance)
    rows = random_documents(chance, order_rows)
    values = {name: random_values(chance, order_rows, field) for name, field in WHOLE_VALUES.items()}
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(orders.insert(), order_rows)
        connection.execute(marks.insert(), [{"id": row.number} for row in rows])
        _store_documents(connection, rows)
        for name, value_rows in values.items():
            value_stores[name].localkv(connection).put_many(_entries(value_rows))
        facts = _database_of(connection), _sorts_by_code_point(connection)

    def with_documents(name: str, model: Any, column: str | None, bind: sa.Engine = engine) -> Source:
        document = getattr(model, name.rpartition(".")[2])
        number = model.id if "QueueMessage" in name else document["i"].as_integer()
        return Source(name, bind, model, document, number, rows, FIELDS, column, *facts)

    def with_values(name: str) -> Source:
        model = value_stores[name].KvEntry
        number = sa.cast(model.key, sa.Integer)
        title = f"KvEntry.value_json with {name}"
        fields = [WHOLE_VALUES[name]]
        return Source(title, engine, model, model.value_json, number, values[name], fields, "expires_at", *facts)

    with qstore.open_view(engine, naming=stores.naming) as view:
        yield [
            with_documents("QueueMessage.payload", stores.QueueMessage, "attempt"),
            with_documents("TransportMessage.payload", stores.TransportMessage, "lock_expiry"),
            with_documents("KvEntry.value_json", stores.KvEntry, "expires_at"),
            with_documents("Call.arguments", tasks.Call, None),
            with_documents("view.models.QueueMessage.payload", view.models.QueueMessage, None, view.engine),
            *map(with_values, WHOLE_VALUES),
        ]


def _leave_utc(dialect: Any, record: Any, arguments: Any, options: dict[str, Any]) -> None:
    """No answer may depend on the session's time zone."""
    options["options"] = "-c timezone=Asia/Kolkata"


def _store_documents(connection: sa.Connection, rows: list[Row]) -> None:
    stores.localqueue(connection).send_many(row.document for row in rows)
    stores.transport(connection).publish_many(("all", qstore.Event(kind="noted", **row.document)) for row in rows)
    stores.localkv(connection).put_many(_entries(rows))
    for row in rows:
        record.send(connection, **row.document)


def _entries(rows: list[Row]) -> dict[str, bytes]:
    """Unlike the queues, `json.dumps` writes blanks, and escapes the letters beyond ASCII."""
    return {
        str(row.number): b"{broken" if row.document is MISSING else json.dumps(row.document).encode() for row in rows
    }


def _database_of(connection: sa.Connection) -> str:
    if connection.dialect.driver == "qstore_turso":
        return "turso"
    return "mariadb" if getattr(connection.dialect, "is_mariadb", False) else connection.dialect.name


def _sorts_by_code_point(connection: sa.Connection) -> bool:
    if connection.dialect.name != "postgresql":
        return connection.dialect.name == "sqlite"
    return bool(connection.scalar(sa.text("SELECT 'Z' < '[' AND '[' < 'a'")))
