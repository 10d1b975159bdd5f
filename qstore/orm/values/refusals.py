"""The errors for a query in which a field without a conversion has no single meaning."""

from typing import Never

from qstore.errors import InvalidInput

_CONVERSIONS = "as_string(), as_integer(), as_float(), as_numeric() or as_boolean()"
_ISO_TEXT = 'an ISO text in the stored form and time zone, such as "2027-01-02T12:00:00Z"'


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
    """Raise the error for a datetime, whose text depends on its time zone and on the database."""
    raise InvalidInput(
        "field",
        f"cannot be combined with a datetime, because JSON has a time as a text. Use {_ISO_TEXT}. Do not put"
        " as_string() beside the datetime: that compares texts of different forms",
    )


def refuse_type(name: str) -> Never:
    """Raise the error for an operand of a type that JSON lacks."""
    raise InvalidInput(
        "field",
        f"cannot be combined with the type {name}, which JSON lacks. Use values as the JSON has them: for a time, that"
        f" is {_ISO_TEXT}. In SQL, {_CONVERSIONS} is right only if the other side has that form too",
    )
