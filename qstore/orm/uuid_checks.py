"""Refuses to compare a field with a UUID in another form. The comparison would silently find nothing."""

from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeEngine
lazy from sqlalchemy.dialects import postgresql

from qstore.errors import InvalidInput
from qstore.formats.naming import MYSQL
from qstore.orm.surroundings import compared_sides, stored_type

_DIGITS = 32
_BYTES = (sa.LargeBinary, sa.BINARY, sa.VARBINARY)


def check_conversions(dialect: sa.Dialect) -> None:
    """Check each comparison that can receive the conversion that is being compiled."""
    for expression, other in compared_sides():
        method = vars(expression).get("method")
        if method == "as_string":
            check_text(other.type, dialect)
        elif method == "as_uuid":
            _check_uuid(other.type, dialect)


def check_text(other: TypeEngine[Any], dialect: sa.Dialect) -> None:
    """Check the type beside a field that is compared as a text."""
    if _differs_from_text(other, dialect):
        raise InvalidInput("field", "cannot be compared as a text with this UUID. Convert the field with as_uuid()")


def _check_uuid(other: TypeEngine[Any], dialect: sa.Dialect) -> None:
    stored = stored_type(other, dialect)
    if isinstance(stored, _BYTES):
        raise InvalidInput(
            "field", "as_uuid() cannot be compared with bytes. Compare as_string() with the text of their UUID"
        )
    if isinstance(stored, sa.String) and stored.length != _DIGITS:
        raise InvalidInput(
            "field",
            f"as_uuid() has {_DIGITS} digits without hyphens, and cannot be compared with a text of another length."
            " Beside a text, convert the field with as_string(). Beside a field, use as_uuid() for both",
        )


def _differs_from_text(given: TypeEngine[Any], dialect: sa.Dialect) -> bool:
    """Whether a type is a UUID that never equals its text with hyphens. Only MariaDB's own type reads that text.

    SQLAlchemy's recipe `GUID` is a text of 32 characters, and names the type `Uuid` only for PostgreSQL.
    """
    stored = stored_type(given, dialect)
    if isinstance(stored, sa.Uuid):
        return not (stored.native_uuid and dialect.supports_native_uuid and dialect.name in MYSQL)
    has_digits = isinstance(stored, sa.String) and stored.length == _DIGITS
    return has_digits and isinstance(stored_type(given, _postgresql()), sa.Uuid)


@cache
def _postgresql() -> sa.Dialect:
    return postgresql.dialect()  # type: ignore[no-untyped-call]
