"""Random values of each kind: fields, columns, constants, and functions and arithmetic of them."""

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from tests.fields.documents import (
    BOOLEANS,
    COLUMNS,
    DIVISORS,
    INSTANTS,
    INTEGERS,
    LONGS,
    NAMES,
    NUMBERS,
    UUIDS,
    Field,
    Kind,
)
from tests.fields.queries import Trait
from tests.fields.sources import Source
from tests.fields.terms import Term, Undefined, choosing, combined, constant, converted, of_field, strict

CONSTANTS: dict[Kind, Sequence[Any]] = {
    Kind.NUMBER: NUMBERS,
    Kind.LONG: LONGS,
    Kind.TEXT: [*NAMES, "[1]", "null", '"Ann"'],
    Kind.TIME: INSTANTS,
    Kind.UUID: UUIDS,
    Kind.BOOLEAN: BOOLEANS,
}
SCALARS = tuple(CONSTANTS)
SORTABLE = tuple(kind for kind in SCALARS if kind is not Kind.UUID)
"""MariaDB's own type sorts UUIDs by their last digits."""
SQL_TYPES = {
    Kind.NUMBER: "Double",
    Kind.LONG: "BigInteger",
    Kind.BOOLEAN: "Boolean",
    Kind.TEXT: "String",
    Kind.TIME: "DateTime(timezone=True)",
    Kind.UUID: "Uuid",
}
ARITHMETIC = {"+": operator.add, "-": operator.sub, "*": operator.mul}
DIVISIONS = {"/": operator.truediv, "//": operator.floordiv, "%": operator.mod}


def subscripts(path: Sequence[str | int]) -> str:
    return "".join(f"[{subscript!r}]" for subscript in path)


def _coalesced(*arguments: Term) -> Term:
    term = combined("func.coalesce({}, {})", lambda first, second: second if first is None else first, *arguments)
    return choosing(term, *arguments)


class Expressions(ABC):
    """Generates the values of one statement, and collects their late parameters and their traits.

    With `is_behind_subquery`, each field is a column of the subquery `q`, or a subscript of such a column.
    """

    def __init__(self, chance: Random, source: Source, *, is_behind_subquery: bool = False) -> None:
        self.chance = chance
        self.source = source
        self.is_behind_subquery = is_behind_subquery
        self.row_number = Term("q.c.i" if is_behind_subquery else "i", lambda row: row.number)
        self.parameters: dict[str, Any] = {}
        self.traits: set[Trait] = set()
        self.has_subquery_of_source = False

    @abstractmethod
    def condition(self, depth: int) -> Term:
        """Return a condition, which `case` needs."""

    def has(self, kind: Kind) -> bool:
        return any(field.kind is kind for field in self.source.fields)

    def kind(self, among: Sequence[Kind] = SCALARS) -> Kind:
        """Choose a kind of which the source has a field."""
        return self.chance.choice([field.kind for field in self.source.fields if field.kind in among])

    def choose_field(self, kind: Kind) -> Field:
        return self.chance.choice([field for field in self.source.fields if field.kind is kind])

    def field_for_subquery(self, field: Field) -> Term:
        """Return a field for a subquery in a condition, which reads the source's table and never `q`."""
        self.has_subquery_of_source = True
        return converted(of_field(field, "p" + subscripts(field.path)))

    def field(self, kind: Kind) -> Term:
        """Return a field. Only a time and a UUID have a conversion."""
        return converted(self.bare_field(kind))

    def bare_field(self, kind: Kind) -> Term:
        return self.term_of(self.choose_field(kind))

    def field_with(self, values: Sequence[Any]) -> Term | None:
        """Return the field that has these values, if the source has it."""
        return next((self.term_of(field) for field in self.source.fields if field.values is values), None)

    def term_of(self, field: Field) -> Term:
        if not self.is_behind_subquery:
            return of_field(field, "p" + subscripts(field.path))
        column = field.path[0] if field.path else "whole"
        return of_field(field, f"q.c.{column}{subscripts(field.path[1:])}")

    def column(self, kind: Kind) -> Term:
        name = self.chance.choice([name for name, (column_kind, _) in COLUMNS.items() if column_kind is kind])
        return Term(f"order.{name}", lambda row: row.order[name])

    def constant(self, kind: Kind) -> Term:
        return constant(self.chance.choice(CONSTANTS[kind]))

    def parameter(self, value: Any, options: str = "") -> Term:
        """Return a `bindparam` that has its value at once, or gets it when the statement is executed."""
        name = f"v{self.chance.getrandbits(24):x}"
        if self.chance.random() < 0.3:
            return constant(value, f"bindparam({name!r}, {value!r}{options})")
        self.parameters[name] = value
        return constant(value, f"bindparam({name!r}{options})")

    def typed_parameter(self, kind: Kind) -> Term:
        return self.parameter(self.chance.choice(CONSTANTS[kind]), f", type_={SQL_TYPES[kind]}")

    def value(self, kind: Kind, depth: int) -> Term:
        """Return an expression that depends on a field. The source must have a field of this kind."""
        if depth <= 0 or kind not in SCALARS:
            return self.field(kind)
        shapes: list[Callable[[Kind, int], Term]] = [self._coalesce, self._case]
        if kind is Kind.NUMBER:
            shapes += [self._arithmetic, self._arithmetic, self._division, self._numeric_function, self._cast]
            shapes += [self._nullif, self._greatest]
        elif kind is Kind.LONG:
            shapes += [self._long_sum, self._nullif]
        elif kind is Kind.TEXT:
            shapes += [self._concatenation, self._lower, self._nullif, self._astext]
        return self.chance.choice(shapes)(kind, self.chance.randrange(depth))

    def operand(self, kind: Kind, depth: int) -> Term:
        """Return what stands beside a value: a constant, a column or another value."""
        match self.chance.randrange(4):
            case 0:
                return self.column(kind)
            case 1:
                return self.value(kind, depth)
        return self.constant(kind)

    def typed_number(self, depth: int) -> Term:
        """Return a number from the operations that keep an int an int, and a float a float."""
        if depth <= 0:
            return self.field(Kind.NUMBER)
        sign = self.chance.choice([*ARITHMETIC, "%", "coalesce"])
        if sign == "%":
            divisor = constant(self.chance.choice([2, -4, 0.5, 4.0]))
            return strict("({} % {})", operator.mod, self.field(Kind.NUMBER), divisor)
        value = self.typed_number(depth - 1)
        other = self.field(Kind.NUMBER) if self.chance.random() < 0.4 else self.constant(Kind.NUMBER)
        if sign == "coalesce":
            if other.field is None:  # a float would make each result a float, also for an integer column
                other = constant(self.chance.choice(INTEGERS))
            return _coalesced(value, other)
        if sign == "+" and value.is_fields_alone and other.is_fields_alone:
            sign = "-"
        return strict(f"({{}} {sign} {{}})", ARITHMETIC[sign], *self._shuffled(value, other))

    def are_equal(self, left: Any, right: Any) -> bool:
        are_different_texts = isinstance(left, str) and left != right
        if are_different_texts and left.lower() == right.lower():
            raise Undefined  # the collation of a column or a constant decides
        return bool(left == right)

    def can_sort(self, value: Any) -> bool:
        """Whether the database must give a value the place that Python gives it. The place of NULL is its own."""
        if isinstance(value, str) and not self.source.sorts_by_code_point:
            return value in NAMES
        return value is not None

    def _shuffled(self, *terms: Term) -> list[Term]:
        return self.chance.sample(terms, len(terms))

    def _other_result(self, kind: Kind, depth: int) -> Term:
        if kind is Kind.TIME and self.source.engine.name == "mysql":
            return self.column(kind)  # a constant would make the result a text, also for a DATETIME column
        return self.operand(kind, depth)

    def _coalesce(self, kind: Kind, depth: int) -> Term:
        arguments = [self.value(kind, depth), self._other_result(kind, depth)]
        if self.chance.random() < 0.2:
            arguments = [self.column(kind), arguments[0]]
        return _coalesced(*arguments)

    def _case(self, kind: Kind, depth: int) -> Term:
        if self.chance.random() < 0.25:
            key_kind = self.kind()
            results = self._shuffled(self.value(kind, depth), self._other_result(kind, 0))
            field = self.field(key_kind)
            if "[" not in field.code and field.code in (result.code for result in results):
                self.traits.add(Trait.ONE_OBJECT_TWICE)
            term = combined(
                "case(({1}, {2}), value={0}, else_={3})",
                lambda value, key, then, otherwise: then if value == key else otherwise,
                field,
                self.constant(key_kind),
                *results,
            )
            return choosing(term, *results)
        results = self._shuffled(self.value(kind, depth), self._other_result(kind, 0))
        term = combined(
            "case(({}, {}), else_={})",
            lambda is_met, then, otherwise: then if is_met else otherwise,
            self.condition(depth),
            *results,
        )
        return choosing(term, *results)

    def _nullif(self, kind: Kind, depth: int) -> Term:
        def nullif(first: Any, second: Any) -> Any:
            if first is None or second is None:
                return first
            return None if self.are_equal(first, second) else first

        arguments = self.value(kind, depth), self.operand(kind, 0)
        return choosing(combined("func.nullif({}, {})", nullif, *arguments), *arguments, has_type=False)

    def _greatest(self, kind: Kind, depth: int) -> Term:
        def greatest(first: Any, second: Any) -> Any:
            if first is None or second is None:
                raise Undefined  # only PostgreSQL skips NULL
            return max(first, second)

        name = "max" if self.source.database in ("sqlite", "turso") else "greatest"
        arguments = self._shuffled(self.value(kind, depth), self.operand(kind, 0))
        if all(argument.is_fields_alone for argument in arguments):
            self.traits.add(Trait.GREATEST_OF_FIELDS)
        return choosing(combined(f"func.{name}({{}}, {{}})", greatest, *arguments), *arguments, has_type=False)

    def _arithmetic(self, kind: Kind, depth: int) -> Term:
        has_boolean = self.has(Kind.BOOLEAN) and self.chance.random() < 0.15
        value = self.field(Kind.BOOLEAN) if has_boolean else self.value(kind, depth)
        left, right = self._shuffled(value, self.operand(kind, depth))
        are_fields = left.is_fields_alone and right.is_fields_alone
        sign = self.chance.choice("-*" if are_fields else "+-*")
        return strict(f"({{}} {sign} {{}})", ARITHMETIC[sign], left, right)

    def _division(self, kind: Kind, depth: int) -> Term:
        """Divide by a power of two, so that the quotient is exact."""
        sign = self.chance.choice(list(DIVISIONS))
        field = self.field_with(DIVISORS)
        if field and self.chance.random() < 0.3:
            # These are positive integers, because `//` and `%` are those of SQL unless a field is on the left.
            quantity = Term("order.quantity", lambda row: row.order["quantity"])
            left, right = self.chance.choice([self.row_number, quantity, constant(21)]), field
            if sign == "//":  # with a column, SQLAlchemy's `floor` on SQLite fails for NULL, also without a field
                left = constant(21)
        else:
            left = self.value(kind, depth) if sign == "/" else self.field(kind)
            right = field if field and self.chance.random() < 0.3 else constant(self.chance.choice([2, 4, -4, 0.5]))
        return strict(f"({{}} {sign} {{}})", DIVISIONS[sign], left, right)

    def _numeric_function(self, kind: Kind, depth: int) -> Term:
        def rounded(number: float) -> int:
            if number % 1 == 0.5:
                raise Undefined  # the database and the type decide whether a half goes to the even neighbour
            return round(number)

        argument = self.value(kind, depth)
        match self.chance.randrange(3):
            case 0:
                return strict("(-{})", operator.neg, argument)
            case 1:
                return self._function("abs", abs, argument)
        return self._function("round", rounded, argument)

    def _cast(self, kind: Kind, depth: int) -> Term:
        integer = self.field_with(INTEGERS)
        if integer and self.chance.random() < 0.5:
            return strict("cast({}, Integer)", int, integer)
        return strict("cast({}, Double)", float, self.value(kind, depth))

    def _long_sum(self, kind: Kind, depth: int) -> Term:
        sign = self.chance.choice("+-")
        operands = self._shuffled(self.value(kind, depth), self.chance.choice([constant(1), self.row_number]))
        return strict(f"({{}} {sign} {{}})", ARITHMETIC[sign], *operands)

    def _concatenation(self, kind: Kind, depth: int) -> Term:
        text = self.column(kind) if self.chance.random() < 0.4 else constant(self.chance.choice([" Lee", "7"]))
        return strict("({} + {})", operator.add, *self._shuffled(self.value(kind, depth), text))

    def _astext(self, kind: Kind, _depth: int) -> Term:
        return strict("{}.astext", str, self.field(kind))

    def _lower(self, kind: Kind, depth: int) -> Term:
        return self._function("lower", str.lower, self.value(kind, depth))

    def _function(self, name: str, function: Callable[[Any], Any], argument: Term) -> Term:
        if argument.can_be_field:
            self.traits.add(Trait.FUNCTION_OF_ONE_TYPE)
        return strict(f"func.{name}({{}})", function, argument)
