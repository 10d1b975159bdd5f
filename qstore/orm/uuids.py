"""`as_uuid`: a field in the form in which the type `Uuid` stores it. That is 32 hex digits, except on PostgreSQL.

This SQL is stored in the indexes of applications, like that of the other conversions.
"""

from contextlib import suppress
from itertools import takewhile
from typing import Any, override
from uuid import UUID

from sqlalchemy import (
    BindParameter,
    BooleanClauseList,
    Dialect,
    FunctionElement,
    SelectBase,
    TypeDecorator,
    UpdateBase,
    Uuid,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import iterate

from qstore.compat.sqlalchemy.ancestors import ancestors
from qstore.errors import InvalidInput, short_repr
from qstore.formats.naming import MYSQL
from qstore.orm import conversions, mysql
from qstore.orm.functions import Sql, define


class _Uuid(TypeDecorator[UUID]):
    """Also takes the text of a UUID. MariaDB compares the digits with its own type too."""

    impl = Uuid(native_uuid=False).with_variant(Uuid(), "postgresql")
    cache_ok = True

    @override
    def process_bind_param(self, value: Any, dialect: Dialect) -> UUID | None:
        if value is None or isinstance(value, UUID):
            return value
        if isinstance(value, str):
            with suppress(ValueError):
                return UUID(value)
        raise InvalidInput("field", f"expected a UUID or its text beside as_uuid(), found {short_repr(value)}")


def _digits(text: str) -> str:
    return f"lower(replace({text}, '-', ''))"


_HEX = "[0-9a-f]"
_ON_MYSQL = mysql.if_matches(_digits("json_unquote(json_extract(<0>, <1>))"), _HEX + "{32}")

_uuid = define(
    _Uuid(),
    f"""CASE WHEN {_digits("json_extract(<0>, <1>)")} GLOB replace(hex(zeroblob(16)), '0', '{_HEX}')
    THEN {_digits("json_extract(<2>, <1>)")} END""",
    "CAST(substring(replace(<3>, '-', '') FROM '^[0-9a-fA-F]{32}$') AS uuid)",
    # ASCII takes the collation of the other column, whose index can then serve a join.
    f"CAST({_ON_MYSQL} AS CHAR(32) CHARACTER SET ascii)",
)
"""The arguments are those of `conversions.Field`."""


class _BesideParameters(FunctionElement[UUID]):
    """Where SQLAlchemy uses MariaDB's own type, it sends a `Uuid` with hyphens. Only that type equals both forms."""

    type = _Uuid()
    inherit_cache = True


@compiles(_BesideParameters)
def _compile(element: _BesideParameters, compiler: SQLCompiler, **options: Any) -> str:
    digits = compiler.process(element.clauses.clauses[0], **options)
    has_own_type = compiler.dialect.name in MYSQL and compiler.dialect.supports_native_uuid
    return f"CAST({digits} AS UUID)" if has_own_type and _is_beside_uuid_parameter() else digits


def _is_beside_uuid_parameter() -> bool:
    """Whether the condition or the column that is being compiled has a parameter of the type `Uuid`."""
    elements = (ancestor.element for ancestor in ancestors())
    *_, outermost = takewhile(
        lambda element: not isinstance(element, (BooleanClauseList, SelectBase, UpdateBase)), elements
    )
    return any(isinstance(part, BindParameter) and isinstance(part.type, Uuid) for part in iterate(outermost))


def as_uuid(value: Sql) -> Sql:
    """Return a text of 32 hex digits, with or without hyphens, as a UUID."""
    return conversions.Conversion(_BesideParameters(_uuid(*conversions.field_as_written(value))), value, "as_uuid")
