"""The errors for a query in which a field without a conversion has no single meaning."""

from datetime import timedelta
from typing import Never

from sqlalchemy import Date, DateTime, Uuid

from qstore.errors import InvalidInput

_CONVERSIONS = "as_string(), as_integer(), as_float(), as_numeric(), as_boolean(), as_uuid() or as_datetime()"
_ADVICE_FOR_TYPES: dict[type, str] = {
    Uuid: "Convert the field with as_uuid()",
    DateTime: "Convert the field with as_datetime()",
    timedelta: "Convert the field with as_datetime()",
    Date: "Write func.date(field.as_datetime())",
}


def refuse(problem: str) -> Never:
    """Raise the error for a use of a field that needs a conversion."""
    raise InvalidInput("field", f"{problem}. Convert the field with {_CONVERSIONS}")


def refuse_sorting(sorters: tuple[str, ...]) -> Never:
    """Raise the error for functions or clauses, such as `max`, that would not compare a field by its value."""
    refuse(f"here, the database would apply {' and '.join(sorters)} to the field's text, in which 9 is more than 10")


def refuse_parameter() -> Never:
    """Raise the error for `bindparam("name") == field` on a server, which compares only values of one type."""
    refuse("a parameter without a type must stand right of the field. Swap the sides, or give the parameter a type")


def refuse_jsonb() -> Never:
    """Raise the error for an operator that SQLite and MySQL would apply to the text of JSON."""
    refuse("only PostgreSQL can join JSON with || or +, and remove a name with -")


def refuse_time() -> Never:
    """Raise the error for a time, whose text depends on its time zone and on its fraction."""
    raise InvalidInput(
        "field", "cannot be combined with a time, because JSON has it as a text. Convert the field with as_datetime()"
    )


def refuse_type(given: type) -> Never:
    """Raise the error for an operand of a type that JSON lacks. `given` is a type of Python or of SQLAlchemy."""
    other = "Use values as the JSON has them. In SQL, as_string() is right only if the other side has that form too"
    advice = next((advice for kind, advice in _ADVICE_FOR_TYPES.items() if issubclass(given, kind)), other)
    raise InvalidInput("field", f"cannot be combined with the type {given.__name__}, which JSON lacks. {advice}")
