"""Compares a value with what a receiver would get, and says where they differ."""

from collections import deque
from collections.abc import Iterable, Mapping, Set
from dataclasses import fields, is_dataclass, replace
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Literal, TypeVar, get_args, get_origin
from uuid import UUID

from pydantic import BaseModel
from typing_extensions import is_typeddict

from qstore.serialization.losses import SECRETS, Loss
from qstore.serialization.rows import converted_fields, is_table_model, plain_fields

_EXPECTED = "expected a value that arrives as it was sent, found"
_CHANGED = Loss(
    f"{_EXPECTED} one that would change",
    "Make sure that the field is not excluded, that its aliases for reading and writing agree, and that its validators"
    " and serializers keep the value",
)
_PRIVATE = Loss(f"{_EXPECTED} a private attribute that would be lost", "Make it a field, or send a copy without it")
_KEYS = Loss(f"{_EXPECTED} keys that would change or be lost", "Declare the type of the keys, or use str keys")
_ABSENT = object()
_AS_TEXT = (UUID, date, time)


def equal(sent: Any, arrived: Any) -> bool:
    """Compare with `==`. False for values that cannot be compared in this way, such as arrays and cycles."""
    try:
        return bool(sent == arrived)
    except ValueError, TypeError, ArithmeticError, RecursionError:
        return False


class Comparison:
    """Finds the first difference between two values.

    `untyped`: a model whose own fields and additional fields are not compared, because only their JSON must arrive.
    With it, a UUID, date or time may also arrive as text, unless it is in a field whose type has no `Any`.
    """

    def __init__(self, untyped: type[BaseModel] | None) -> None:
        self._untyped = untyped
        self._seen: dict[tuple[int, int], object] = {}
        self._accepts_text = untyped is not None
        self.has_skipped = False

    def difference(self, sent: Any, arrived: Any) -> Loss | None:
        """Return None if the values are the same for their receiver."""
        if (pair := (id(sent), id(arrived))) in self._seen:  # a private attribute can refer to its model's parent
            return None
        self._seen[pair] = sent, arrived  # keeps their ids in use
        if loss := self._compare(sent, arrived):
            del self._seen[pair]
        return loss

    def _compare(self, sent: Any, arrived: Any) -> Loss | None:
        if isinstance(sent, BaseModel):
            return self._of_models(sent, arrived)
        if is_dataclass(sent) and not isinstance(sent, type):
            if type(sent) is not type(arrived):
                return _other_type(sent, arrived)
            return self._of_fields(
                (field.name, field.type, getattr(sent, field.name, None), getattr(arrived, field.name, None))
                for field in fields(sent)
            )
        if equal(sent, arrived) or (self._accepts_text and isinstance(sent, _AS_TEXT) and isinstance(arrived, str)):
            return None
        if isinstance(sent, Mapping) and isinstance(arrived, Mapping):
            return self._of_mappings(sent, arrived)
        if isinstance(sent, Set) and isinstance(arrived, Set):
            return None if self._pairs(sent, arrived) is not None else _CHANGED
        if isinstance(sent, datetime) and isinstance(arrived, datetime):
            # `==` is False for two zones during the hour in which clocks change. Subtraction uses UTC.
            are_aware = sent.utcoffset() is not None and arrived.utcoffset() is not None
            return None if are_aware and not sent - arrived else _CHANGED
        if type(sent) is not type(arrived):
            return _other_type(sent, arrived)
        return self._of_one_type(sent, arrived)

    def _of_one_type(self, sent: Any, arrived: Any) -> Loss | None:
        if isinstance(sent, (list, tuple, deque)):
            if len(sent) != len(arrived):
                return _CHANGED
            return self._first(zip(range(len(sent)), sent, arrived, strict=True))
        if isinstance(sent, (float, Decimal)):
            return None if str(sent) == str(arrived) else _CHANGED  # NaN is not equal to itself
        if isinstance(sent, SECRETS):
            return self.difference(sent.get_secret_value(), arrived.get_secret_value())
        if hasattr(sent, "equals"):  # a data frame
            return None if sent.equals(arrived) else _CHANGED
        if hasattr(sent, "tolist"):  # an array
            return self.difference(sent.tolist(), arrived.tolist())
        compare: object = type(sent).__eq__
        if compare is object.__eq__ and not callable(sent):  # no two objects of this class are equal
            return self._of_mappings(_attributes(sent), _attributes(arrived))
        return _CHANGED

    def _of_models(self, sent: BaseModel, arrived: Any) -> Loss | None:
        if type(arrived) is self._untyped and isinstance(sent, type(arrived)):
            self.has_skipped = True
            return None
        if not isinstance(arrived, BaseModel) or _class_of(sent) is not _class_of(arrived):
            return _other_type(sent, arrived)
        declared = type(sent).model_fields
        names = list(declared)
        if self._untyped is not None and isinstance(sent, self._untyped):
            self.has_skipped = True
            inherited = {name: field.annotation for name, field in self._untyped.model_fields.items()}
            names = [name for name in names if not _is_untyped(declared[name], inherited.get(name))]
        elif loss := self._of_extras(sent.model_extra or {}, arrived.model_extra or {}):
            return loss
        values = _expected_values(sent, arrived) if is_table_model(type(sent)) else vars(sent)
        if loss := self._of_fields(
            (name, declared[name].annotation, values.get(name), vars(arrived).get(name)) for name in names
        ):
            return loss
        # pydantic documents `__pydantic_private__`, and has no other way to list the values of private attributes.
        if loss := self._of_attributes(sent.__pydantic_private__ or {}, arrived.__pydantic_private__ or {}):
            return replace(_PRIVATE, path=loss.path[:1])
        return None

    def _of_extras(self, sent: dict[str, Any], arrived: dict[str, Any]) -> Loss | None:
        return self._of_fields(
            (name, Any, sent.get(name, _ABSENT), arrived.get(name, _ABSENT)) for name in sent | arrived
        )

    def _of_fields(self, children: Iterable[tuple[str, object, Any, Any]]) -> Loss | None:
        outer = self._accepts_text
        try:
            for name, annotation, sent, arrived in children:
                self._accepts_text = self._untyped is not None and can_have_any(annotation)
                if loss := self._first([(name, sent, arrived)]):
                    return loss
            return None
        finally:
            self._accepts_text = outer

    def _of_attributes(self, sent: dict[str, Any], arrived: dict[str, Any]) -> Loss | None:
        return self._first((name, sent.get(name, _ABSENT), arrived.get(name, _ABSENT)) for name in sent | arrived)

    def _of_mappings(self, sent: Mapping[Any, Any], arrived: Mapping[Any, Any]) -> Loss | None:
        if (keys := self._pairs(sent.keys(), arrived.keys())) is None:
            return _KEYS
        return self._first((key, child, arrived[keys.get(key, key)]) for key, child in sent.items())

    def _pairs(self, sent: Set[Any], arrived: Set[Any]) -> dict[Any, Any] | None:
        """Map each member of `sent` that `arrived` lacks to an equivalent member there. None if a member has none."""
        if len(sent) != len(arrived):
            return None
        pairs = {}
        left = [member for member in arrived if member not in sent]
        for member in sent - arrived:
            index = next((index for index, other in enumerate(left) if not self.difference(member, other)), None)
            if index is None:
                return None
            pairs[member] = left.pop(index)
        return pairs

    def _first(self, children: Iterable[tuple[object, Any, Any]]) -> Loss | None:
        for key, sent, arrived in children:
            if sent is not arrived and (loss := self.difference(sent, arrived)):
                return loss.under(key)
        return None


def _expected_values(row: BaseModel, arrived: BaseModel) -> dict[str, Any]:
    """Return the values of a row. It validates nothing, so it can have text for a date, which may arrive as a date.

    A field in a text or integer column may arrive as that text or integer, as it does from the database.
    """
    converted = converted_fields(row)
    expected = vars(row) | {name: value for name, value in converted.items() if equal(value, vars(arrived).get(name))}
    plain = converted.keys() & plain_fields(type(row))
    if plain:
        as_declared = converted_fields(arrived)
        expected |= {name: vars(arrived).get(name) for name in plain if equal(converted[name], as_declared.get(name))}
    return expected


def can_have_any(annotation: object) -> bool:
    """Whether a type contains `Any`. A forward reference, alias, TypeVar or TypedDict is assumed to contain it."""
    if arguments := get_args(annotation):
        return get_origin(annotation) is not Literal and any(map(can_have_any, arguments))
    is_named = isinstance(annotation, (str, TypeVar)) or is_typeddict(annotation) or hasattr(annotation, "__value__")
    return is_named or (get_origin(annotation) or annotation) in (Any, object, dict, list, tuple, set, Mapping)


def _is_untyped(field: Any, inherited: object) -> bool:
    return field.annotation == inherited == dict[str, Any] and not field.exclude


def _class_of(model: BaseModel) -> type:
    """Return the class without its type arguments: `Box(…)` is equal to `Box[int](…)`."""
    # pydantic documents this attribute. `typing.get_origin` does not work on generic models.
    return model.__pydantic_generic_metadata__["origin"] or type(model)


def _attributes(value: object) -> dict[str, Any]:
    slots = (name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()))
    named = {name: getattr(value, name, None) for name in slots if not name.startswith("__")}
    return named | dict(getattr(value, "__dict__", {}))


def _other_type(sent: object, arrived: object) -> Loss:
    if sent is _ABSENT or arrived is _ABSENT or sent is None or arrived is None:
        return _CHANGED
    name = type(sent).__name__
    if name == type(arrived).__name__:
        return Loss(
            f"{_EXPECTED} {name}, which would arrive as another class with the same name",
            "Use one class for the type and the value. If the class was defined again, as by a cell of a notebook or a"
            " reload, also repeat the code that declares the type or has created the value",
        )
    return Loss(
        f"{_EXPECTED} {name}, which would arrive as {type(arrived).__name__}",
        f"Declare {name} as the type. In a union, give each class a Literal field with a value of its own",
    )
