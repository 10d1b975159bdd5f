"""The attributes `payload` and `value_json`: a decoded value on an object, and JSON in a query."""

from typing import Any, override

from sqlalchemy import Dialect, Text, TypeDecorator, cast, type_coerce

from qstore.orm.functions import Sql, undecoded
from qstore.orm.payloads import decoded
from tests.integration.mounting.release_0_16 import utf8
from tests.integration.mounting.release_0_16.documents import stored_json
from tests.integration.mounting.release_0_16.json import LenientJson


def in_query(data: Any, payload_type: Any = None) -> Sql:
    """Return `decoded` as SQL, for the columns of a payload. A text payload is a JSON string."""
    text = cast(data, Text)  # on SQLite, another program can store bytes
    return type_coerce(stored_json(text, payload_type), _Payload()).label("payload")


def value_in_query(value: Any) -> Sql:
    """Return `decoded` as SQL, for the bytes of a key's value."""
    return type_coerce(stored_json(utf8.as_text(value), only_if=utf8.is_text(value)), _Payload()).label("value_json")


class _Comparator(LenientJson.Comparator, TypeDecorator.Comparator[Any]):
    """The operators of `LenientJson`, which must see a comparison before the decorator does."""


class _Payload(TypeDecorator[Any]):
    """JSON that is fetched as bytes on SQLite, whose driver fails on a text that is not UTF-8."""

    impl = LenientJson
    cache_ok = True
    hashable = False
    comparator_factory = _Comparator

    @override
    def column_expression(self, column: Sql) -> Sql:
        return type_coerce(undecoded(column), self)

    @override
    def result_processor(self, dialect: Dialect, coltype: Any) -> Any:
        return decoded if dialect.name == "sqlite" else super().result_processor(dialect, coltype)
