"""`Definition`: an index of an application without any SQL. This module also has the reasons to refuse an index."""

from collections.abc import Sequence
from hashlib import md5
from typing import Any, Literal, NamedTuple, Never, NotRequired, TypedDict

from pydantic import ConfigDict, TypeAdapter, ValidationError, with_config
from sqlalchemy import JSON, Column, Dialect, Index, Table
from sqlalchemy.schema import conv
from sqlalchemy.sql.visitors import iterate

from qstore.errors import BackendUnsupported, InvalidInput, short_repr
from qstore.formats import LOCALKV, LOCALQUEUE, TRANSPORT
from qstore.formats.format import DEAD_LETTERS
from qstore.formats.naming import MYSQL
from qstore.localkv.models import KvEntryV2
from qstore.localqueue.models import QueueMessage
from qstore.orm.fields import ConvertedField, convert, converted_field, why_unindexable
from qstore.orm.functions import Sql
from qstore.orm.instants import FieldAsTime
from qstore.transport.models import TransportMessage

LONGEST_NAME = 63
"""The limit of PostgreSQL. It applies on each database, because they share a revision."""


class _Indexable(NamedTuple):
    """The one model of a store that can have indexes, and its attribute with the JSON."""

    model: Any
    attribute: Literal["payload", "value_json"]


INDEXABLE = {
    TRANSPORT.store: _Indexable(TransportMessage, "payload"),
    LOCALQUEUE.store: _Indexable(QueueMessage, "payload"),
    LOCALKV.store: _Indexable(KvEntryV2, "value_json"),
}


@with_config(ConfigDict(extra="forbid"))
class Field(TypedDict):
    """A converted field of the JSON. `arguments`: the precision and the scale of `as_numeric`."""

    field: list[str | int | list[str | int]]
    """An item for each pair of brackets."""
    conversion: Literal["as_boolean", "as_float", "as_integer", "as_numeric", "as_string", "as_uuid"]
    arguments: NotRequired[list[int]]


type Part = str | Field
"""A column by its name, or a field."""


class Definition(NamedTuple):
    """An index on the messages of a queue, or on the keys of a localkv."""

    name: str
    store: str
    parts: list[Part]

    @classmethod
    def checked(cls, name: str, store: str, parts: Sequence[object]) -> Definition:
        """Return the definition for the arguments of an operation in a revision."""
        columns = INDEXABLE[store].model.__table__.columns
        try:
            valid = TypeAdapter(list[Part]).validate_python(parts)
        except ValidationError:
            valid = []
        if not valid or any(isinstance(part, str) and part not in columns for part in valid):
            raise InvalidInput(
                "parts",
                f"expected a list of columns ({', '.join(columns.keys())}) and of fields such as {{'field':"
                f" ['order_id'], 'conversion': 'as_integer'}}, found {short_repr(parts)}",
            )
        return cls(name, store, valid)

    def expressions(self) -> list[Sql]:
        """Return the parts in the form in which a query has them."""
        model, attribute = INDEXABLE[self.store]
        return [
            model.__table__.c[part] if isinstance(part, str) else convert(getattr(model, attribute), _converted(part))
            for part in self.parts
        ]

    def refuse_unsupported(self, dialect: Dialect) -> None:
        """Raise BackendUnsupported if a database cannot have this index."""
        model, attribute = INDEXABLE[self.store]
        for part in self.parts:
            if isinstance(part, str):
                reason = _why_column_is_unindexable(model.__table__.c[part], dialect)
            else:
                reason = why_unindexable(_converted(part), attribute, dialect)
            if reason is not None:
                raise BackendUnsupported(f"cannot create the index {self.name!r}: {reason}")


def _converted(part: Field) -> ConvertedField:
    path = tuple(tuple(item) if isinstance(item, list) else item for item in part["field"])
    return ConvertedField(path, part["conversion"], tuple(part.get("arguments", ())))


def _why_column_is_unindexable(column: Column[Any], dialect: Dialect) -> str | None:
    if dialect.name in MYSQL and column.type.compile(dialect).startswith("LONG"):
        return f"MySQL and MariaDB cannot index the column {column.name}, whose values can have any length."
    return None


def is_indexable(table: Table) -> bool:
    """Whether a mounted table is that of its store's messages or keys."""
    naming, store = table.info["qstore"]
    return store in INDEXABLE and table.name == naming.name(store, INDEXABLE[store].model.__tablename__)


def is_of_application(index: Index) -> bool:
    """Whether an index is on a mounted table, and is not one that qstore creates there."""
    if index.table is None or "qstore" not in index.table.info:
        return False
    naming, store = index.table.info["qstore"]
    # After a reflection, the application's naming convention can have put more text around qstore's name.
    return not naming.native and naming.name(store, "idx_") not in str(index.name)


def name_of(index: Index) -> str:
    """Return the name of an index. A long name from a naming convention is shortened, as SQLAlchemy does that."""
    name = str(index.name)
    if isinstance(index.name, conv) and len(name) > LONGEST_NAME:
        digest = md5(name.encode(), usedforsecurity=False).hexdigest()
        return f"{name[: LONGEST_NAME - 8]}_{digest[-4:]}"
    return name


def definition_of(index: Index, table: Table) -> Definition | None:
    """Return the definition of an application's index. None if it has further SQL or options, such as a WHERE."""
    parts: list[Part] = []
    for expression in index.expressions:
        converted = converted_field(expression)
        if isinstance(expression, Column):
            parts.append(expression.name)
        elif converted is None:
            return None
        else:
            path = [list(item) if isinstance(item, tuple) else item for item in converted.path]
            field: Any = {"field": path, "conversion": converted.conversion}
            if converted.arguments:
                field["arguments"] = list(converted.arguments)
            parts.append(field)
    if any(option is not None and option is not False for option in index.dialect_kwargs.values()):
        return None
    _, store = table.info["qstore"]
    return Definition(name_of(index), store, parts)


def refuse_harmful(index: Index, table: Table) -> None:
    """Raise InvalidInput for an application's index that no database may get."""
    if _lacks_name(index, table):
        refuse(index, table, "expected a name as the first argument, by which a later revision finds the index")
    if index.unique:
        reason = "a write of the store would fail, and on MySQL a put would overwrite another key"
        refuse(index, table, f"expected no unique=True, with which {reason}")
    if table.name.endswith(DEAD_LETTERS):
        refuse(index, table, "expected no index on dead letters, where a long text would keep a message from dying")
    if not is_indexable(table):
        refuse(index, table, "expected an index on the messages of a queue, or on the keys of a localkv")
    for expression in index.expressions:
        expression_type = getattr(expression, "type", None)
        if isinstance(getattr(expression_type, "impl", expression_type), JSON):
            refuse(index, table, 'expected a conversion of each field, as in payload["order_id"].as_integer()')
    if any(isinstance(part, FieldAsTime) for part in _parts_of(index)):
        refuse(
            index, table, "expected no as_datetime(), which can have no index. Store an epoch number, and index that"
        )


def _parts_of(index: Index) -> list[object]:
    return [part for expression in index.expressions if not isinstance(expression, str) for part in iterate(expression)]


def refuse(index: Index, table: Table, reason: str) -> Never:
    """Raise InvalidInput for an application's index."""
    name = "an index" if _lacks_name(index, table) else f"the index {str(index.name)!r}"
    raise InvalidInput("Index", f"cannot create {name} on {table.name}: {reason}")


def _lacks_name(index: Index, table: Table) -> bool:
    """Whether the name comes from a naming convention alone. That would give all fields the name of one column."""
    uses_given_name = "constraint_name" in str(table.metadata.naming_convention.get("ix"))
    return index.name is None or (isinstance(index.name, conv) and not uses_given_name)
