"""A type for a text that has only a few possible values."""

from typing import Any, override

from sqlalchemy import Text
from sqlalchemy.sql import operators

from qstore.errors import InvalidInput, short_repr


def one_of(name: str, *values: str) -> Text:
    """Return a type that refuses a comparison with any other text, which would silently find nothing."""

    class Choice(Text):
        class Comparator(Text.Comparator[str]):
            @override
            def operate(self, op: operators.OperatorType, *other: Any, **kwargs: Any) -> Any:
                if op in (operators.eq, operators.ne, operators.in_op, operators.not_in_op):
                    for operand in other[0] if isinstance(other[0], (list, tuple, set)) else other:
                        if isinstance(operand, str) and operand not in values:
                            expected = ", ".join(map(repr, values))
                            raise InvalidInput(name, f"expected one of {expected}, found {short_repr(operand)}")
                return super().operate(op, *other, **kwargs)

        comparator_factory = Comparator

    return Choice()
