"""Random conditions on fields. Their value in Python is True, False, or None for NULL."""

import operator
from collections.abc import Callable
from datetime import timedelta, timezone
from statistics import fmean
from typing import Any, override

from tests.fields import jsonb
from tests.fields.documents import COMPLETE_ROWS, INSTANTS, LONG, TOP_FIELDS, Field, Kind, Row
from tests.fields.expressions import CONSTANTS, Expressions
from tests.fields.parts import OTHER_SHAPES, random_part
from tests.fields.queries import Trait
from tests.fields.terms import (
    CONVERSIONS,
    Term,
    Undefined,
    choosing,
    combined,
    conjunction,
    constant,
    disjunction,
    negation,
    strict,
)

EQUALITIES = ("==", "!=")
ORDERINGS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
TEXT_TESTS: dict[str, Callable[[str, str], bool]] = {
    "contains": operator.contains,
    "startswith": str.startswith,
    "endswith": str.endswith,
}
PARTS_OF_TEXTS = ["Ann", "nn", "ée", "1", "O'", "Lee", '"', "[", "rain"]
"""LIKE finds what Python finds: these have no wildcard, and no stored text has them in another case."""
TESTS_FOR_NONE = {"{}.is_(None)": True, "({} == None)": True, "{}.is_not(None)": False, "({} != None)": False}
"""Each test, and its result for None."""
KEYS = ["age", "city", "rain", "17", "1", "sku", "name", "ok", "user", "Ann"]
ZONES = [timezone(timedelta(hours=hours)) for hours in (-5.5, 2, 14)]


class Conditions(Expressions):
    """Generates the conditions and the values of one statement."""

    @override
    def condition(self, depth: int) -> Term:
        shapes: list[Callable[[int], Term]] = [self._with_operand] * 3
        shapes += [self._with_parameter, self._with_scalar_subquery, self._between, self._truth]
        shapes += [self._is_none, self._is_none]
        shapes += [self._in_list, self._in_list, self._in_subquery, self._in_pairs]
        if self.has(Kind.TEXT):
            shapes += [self._part_of_text]
        if self.has(Kind.LIST):
            shapes += [self._contains] * 4 + [self._has_key, self._equals_container, self._with_json_column]
        if self.has(Kind.TIME):
            shapes += [self._with_other_zone]
        if depth > 0:
            shapes += [self._junction] * 5 + [self._negation] * 3
        return self.chance.choice(shapes)(depth)

    def sign(self, kind: Kind) -> str:
        return self.chance.choice(EQUALITIES if kind in (Kind.BOOLEAN, Kind.UUID) else [*EQUALITIES, *ORDERINGS])

    def comparison(self, left: Term, sign: str, right: Term) -> Term:
        def evaluate(row: Row) -> bool | None:
            values = left.evaluate(row), right.evaluate(row)
            are_both_json = left.can_be_field and right.can_be_field
            if None not in values or not are_both_json:
                return self._compare(values[0], sign, values[1])
            # In Python and in JSONB, null equals null. The two disagree about a missing field.
            are_stored = all(term.field and not term.is_missing(row) for term in (left, right))
            if not are_stored or sign not in EQUALITIES:
                raise Undefined
            return bool(values[0] == values[1]) == (sign == "==")

        return Term(f"({left.code} {sign} {right.code})", evaluate)

    def _compare(self, left: Any, sign: str, right: Any) -> bool | None:
        if left is None or right is None:
            return None
        if sign in EQUALITIES:
            return self.are_equal(left, right) == (sign == "==")
        if not (self.can_sort(left) and self.can_sort(right)):
            raise Undefined
        return bool(ORDERINGS[sign](left, right))

    def _in_either_order(self, first: Term, sign: str, second: Term) -> Term:
        left, right = self._shuffled(first, second)
        return self.comparison(left, sign, right)

    def _junction(self, depth: int) -> Term:
        name, function = self.chance.choice([("and_", conjunction), ("or_", disjunction)])
        conditions = self.condition(depth - 1), self.condition(depth - 1)
        return combined(name + "({}, {})", lambda *values: function(values), *conditions)

    def _negation(self, depth: int) -> Term:
        return combined("(~{})", negation, self.condition(depth - 1))

    def _truth(self, _depth: int) -> Term:
        if self.has(Kind.BOOLEAN) and self.chance.random() < 0.6:
            field = self.field(Kind.BOOLEAN)
            if self.chance.random() < 0.3:
                return combined("{}.is_({})", operator.is_, field, self.constant(Kind.BOOLEAN))
        else:
            field = self.bare_field(self.kind(list(Kind)))
        return strict("{}", bool, field)

    def _is_none(self, depth: int) -> Term:
        """A field is None if `dict.get` says so. A whole value is like a JSONB column, whose `null` is not NULL."""
        kind = self.kind(list(Kind))
        value = self.bare_field(kind) if self.chance.random() < 0.5 else self.value(kind, depth)
        template = self.chance.choice(list(TESTS_FOR_NONE))
        is_whole = value.field is not None and not value.field.path

        def evaluate(row: Row) -> bool:
            if is_whole and self.is_behind_subquery and self.source.engine.name == "sqlite" and row.document is None:
                raise Undefined  # SQLite has no value for `null` that survives a subquery. The manual names this limit
            is_none = value.is_missing(row) if is_whole else value.evaluate(row) is None
            return is_none == TESTS_FOR_NONE[template]

        return Term(template.format(value.code), evaluate)

    def _with_other_zone(self, _depth: int) -> Term:
        time = self.field(Kind.TIME)
        low, high = (at.astimezone(self.chance.choice(ZONES)) for at in sorted(self.chance.sample(INSTANTS, 2)))
        match self.chance.randrange(4):
            case 0:
                return strict(f"{{}}.between({low!r}, {high!r})", lambda found: low <= found <= high, time)
            case 1:
                return self._membership(time, repr([low, high]), [low, high])
        return self.comparison(time, self.sign(Kind.TIME), self._constant_or_parameter(high))

    def _with_operand(self, depth: int) -> Term:
        kind = self.kind()
        return self._in_either_order(self.value(kind, depth), self.sign(kind), self.operand(kind, depth - 1))

    def _with_parameter(self, _depth: int) -> Term:
        kind = self.kind()
        match self.chance.randrange(3):
            case 0:
                parameter = self.typed_parameter(kind)
            case 1:
                parameter = strict("literal({})", lambda value: value, self.constant(kind))
            case _:
                parameter = self.parameter(self.chance.choice(CONSTANTS[kind]))
        left, right = self._shuffled(self.field(kind), parameter)
        if left is parameter and left.code.startswith("bindparam") and "," not in left.code:
            if kind in CONVERSIONS:  # on the left, the parameter gets no type, also beside an ordinary column
                return self.comparison(right, self.sign(kind), left)
            self.traits.add(Trait.LATE_PARAMETER_FIRST)
        return self.comparison(left, self.sign(kind), right)

    def _with_scalar_subquery(self, _depth: int) -> Term:
        kind = self.kind()
        field = self.field_for_subquery(self.choose_field(kind))
        rows = [row for row in self.source.rows if self.can_sort(field.evaluate(row))]
        if not rows:
            return self._with_operand(0)
        sign = self.sign(kind)
        values = [field.evaluate(row) for row in rows]
        if kind is Kind.NUMBER and self.chance.random() < 0.4:
            subquery = constant(fmean(values), f"select(func.avg({field.code})).scalar_subquery()")
        elif kind in (Kind.NUMBER, Kind.LONG, Kind.TIME) and self.chance.random() < 0.4:
            if field.can_be_field:
                self.traits.add(Trait.MIN_OR_MAX)
            subquery = choosing(constant(max(values), f"select(func.max({field.code})).scalar_subquery()"), field)
        else:
            row = self.chance.choice(rows)
            code = f"select({field.code}).where(i == {row.number}).scalar_subquery()"
            subquery = choosing(constant(field.evaluate(row), code), field)
        other = self.field(kind) if self.chance.random() < 0.5 else self.column(kind)
        return self._in_either_order(other, sign, subquery)

    def _between(self, depth: int) -> Term:
        if not self.has(Kind.NUMBER) and not self.has(Kind.TEXT):
            return self._with_operand(depth)
        kind = self.kind([Kind.NUMBER, Kind.LONG, Kind.TEXT, Kind.TIME])
        low, high = map(constant, sorted(self.chance.sample(CONSTANTS[kind], 2)))
        match self.chance.randrange(5):
            case 0:
                value, high = self.column(kind), self.field(kind)
            case 1:
                value, high = self.field(kind), self.column(kind)
            case 2:
                value, low = self.field(kind), self.parameter(self.chance.choice(CONSTANTS[kind]))
            case _:
                value = self.value(kind, depth)

        def is_between(middle: Any, lowest: Any, highest: Any) -> bool | None:
            return conjunction([self._compare(middle, ">=", lowest), self._compare(middle, "<=", highest)])

        return combined("{}.between({}, {})", is_between, value, low, high)

    def _membership(self, value: Term, code: str, items: list[Any], *, is_json: bool = False) -> Term:
        """Return `in_` or `not_in`. `is_json`: the items are JSON too, so null on the left has no single answer."""
        method = self.chance.choice(["in_", "not_in"])

        def evaluate(row: Row) -> bool | None:
            found = value.evaluate(row)
            if found is not None:
                matches = [self.are_equal(found, item) for item in items if _have_one_kind(found, item)]
                return any(matches) == (method == "in_")
            if is_json:
                raise Undefined
            if items and None not in items:
                return None
            return (None in items) == (method == "in_")

        return Term(f"{value.code}.{method}({code})", evaluate)

    def _in_list(self, depth: int) -> Term:
        kind = self.kind()
        items = self.chance.choices(CONSTANTS[kind], k=self.chance.choice([0, 1, 2, 2, 3, 3]))
        match self.chance.randrange(6):
            case 0 | 1 if kind in CONVERSIONS:
                pass  # as for an ordinary column, all items must have its type
            case 0:
                items.insert(self.chance.randint(0, len(items)), None)
            case 1 if items:  # no stored text looks like this number, and no stored number like this text
                items.insert(self.chance.randint(0, len(items)), 5 if kind is Kind.TEXT else "Cy")
            case 2:
                return self._membership(self.field(kind), self.parameter(items, ", expanding=True").code, items)
            case 3 if depth > 0:
                # SQLAlchemy binds all items with the type of the first one, unless a field looks at them.
                items = [float(item) for item in items] if kind is Kind.NUMBER else sorted(items, key=_is_short)
                return self._membership(self.value(kind, depth), repr(items), items)
        return self._membership(self.field(kind), repr(items), items)

    def _in_subquery(self, depth: int) -> Term:
        kind = self.kind()
        if self.chance.random() < 0.4:
            column = self.column(kind)
            rows = self.source.rows[: self.chance.randint(1, COMPLETE_ROWS // 2)]
            code = f"select({column.code}).where(order.id <= {len(rows)})"
            return self._membership(self.value(kind, depth - 1), code, [column.evaluate(row) for row in rows])
        if self.chance.random() < 0.3:
            return self._in_fields(self.field(kind), self.field_for_subquery(self.choose_field(kind)))
        field = self.field_for_subquery(self.choose_field(kind))
        rows = self.chance.sample(self.source.rows, 4)
        items = [field.evaluate(row) for row in rows if field.evaluate(row) is not None]
        if not items:
            return self._in_list(depth)
        if kind is Kind.BOOLEAN:
            self.traits.add(Trait.BOOLEAN_AMONG_FIELDS)
        not_null = f", {field.code}.is_not(None)" if field.is_conversion else ""
        return self._membership(self.column(kind), f"select({field.code}).where({_among(rows)}{not_null})", items)

    def _in_fields(self, json: Term, field: Term) -> Term:
        rows = [row for row in self.chance.sample(self.source.rows, 4) if field.evaluate(row) is not None]
        code = f"select({field.code}).where({_among(rows)})"
        return self._membership(json, code, [field.evaluate(row) for row in rows], is_json=True)

    def _in_pairs(self, _depth: int) -> Term:
        kinds = self.kind(), self.kind()
        terms = self.field(kinds[0]), self.field(kinds[1]) if self.chance.random() < 0.7 else self.column(kinds[1])
        pairs = []
        for row in self.chance.sample(self.source.rows, 3):
            values = [term.evaluate(row) for term in terms]
            if None not in values:
                pairs.append(tuple(values))
        pairs.append(tuple(self.chance.choice(CONSTANTS[kind]) for kind in kinds))
        has_short_among_longs = any(
            kind is Kind.LONG and any(_is_short(pair[position]) for pair in pairs)
            for position, kind in enumerate(kinds)
        )

        def is_listed(first: Any, second: Any, listed: list[tuple[Any, Any]]) -> bool | None:
            if self.source.database == "mariadb" and has_short_among_longs:
                raise Undefined  # it then compares all of them as floats
            if self.source.database == "turso" and None in (first, second):
                raise Undefined  # its NOT IN is wrong for a pair with NULL, also with ordinary columns
            return disjunction(
                conjunction([self._compare(first, "==", pair[0]), self._compare(second, "==", pair[1])])
                for pair in listed
            )

        return combined("tuple_({}, {}).in_({})", is_listed, *terms, constant(pairs))

    def _constant_or_parameter(self, value: Any) -> Term:
        return self.parameter(value) if self.chance.random() < 0.3 else constant(value)

    def _part_of_text(self, _depth: int) -> Term:
        method = self.chance.choice(["contains", *TEXT_TESTS])
        part = self._constant_or_parameter(self.chance.choice(PARTS_OF_TEXTS))
        return strict(f"{{}}.{method}({{}})", TEXT_TESTS[method], self.field(Kind.TEXT), part)

    def _container(self) -> Term:
        """Return a list, an object or the whole document."""
        if self.chance.random() < 0.25:
            return self.term_of(Field((), Kind.OBJECT, [row.document for row in self.source.rows]))
        return self.field(self.kind([Kind.LIST, Kind.OBJECT]))

    def _contains(self, _depth: int) -> Term:
        container = self._container()
        assert container.field
        wanted = random_part(self.chance, self.chance.choice(container.field.values))
        has_one_item = isinstance(wanted, list) and len(wanted) == 1
        if has_one_item and not isinstance(wanted[0], list) and self.chance.random() < 0.6:
            [wanted] = wanted
        elif self.source.engine.name != "mysql" and self.chance.random() < 0.25:
            wanted = self.chance.choice(OTHER_SHAPES)
            container = self.chance.choice([container, container, self.field(Kind.TEXT)])
        if "[[" in repr(wanted):
            self.traits.add(Trait.CONTAINS_LIST_IN_LIST)

        def evaluate(row: Row) -> bool | None:
            value = container.evaluate(row)
            if value is None:
                return None  # as for a column of the type `JSONB(none_as_null=True)`
            if self.source.engine.name == "mysql" and _has_null_for_list(value, wanted):
                raise Undefined  # the operand lacks the shape of this row
            if self.source.database == "mariadb" and str(LONG)[:16] in repr(wanted):
                raise Undefined  # it compares numbers as floats
            lacks_brackets = isinstance(value, list) and not isinstance(wanted, list)
            return jsonb.contains(value, [wanted] if lacks_brackets else wanted)

        return Term(f"{container.code}.contains({self._constant_or_parameter(wanted).code})", evaluate)

    def _has_key(self, _depth: int) -> Term:
        container, key = self._container(), self.chance.choice(KEYS)

        def evaluate(row: Row) -> bool:
            if container.is_missing(row):
                raise Undefined  # NULL for JSONB, and False for Python's `key in document.get(name, {})`
            return jsonb.has_key(container.evaluate(row), key)

        return Term(f"{container.code}.has_key({key!r})", evaluate)

    def _equals_container(self, _depth: int) -> Term:
        container = self.field(self.kind([Kind.LIST, Kind.OBJECT]))
        assert container.field
        examples = self.chance.sample(container.field.values, 2)
        if self.chance.random() < 0.25:
            return self._membership(container, repr(examples), examples)
        return self.comparison(container, self.chance.choice(EQUALITIES), self._constant_or_parameter(examples[0]))

    def _with_json_column(self, _depth: int) -> Term:
        """Combine a field with a field of the application's JSON column."""
        name = self.chance.choice(["name", "m"])
        field = self.term_of(TOP_FIELDS[name])
        detail = Term(f"order.details[{name!r}]", lambda row: row.order["details"][name], can_be_field=True)
        shape = self.chance.randrange(3)
        if shape < 2 or self.is_behind_subquery:
            self.traits.add(Trait.UNCONVERTED_JSON_COLUMN)
        match shape:
            case 0:
                items = [detail.evaluate(row) for row in self.source.rows[:3]]
                return self._membership(field, f"select({detail.code}).where(order.id <= 3)", items, is_json=True)
            case 1:
                return self._in_fields(detail, self.field_for_subquery(TOP_FIELDS[name]))
        return self._in_either_order(field, self.chance.choice(EQUALITIES), detail)


def _has_null_for_list(value: Any, wanted: Any) -> bool:
    if not isinstance(value, dict):
        return False
    return any(part is None and isinstance(value.get(key), list) for key, part in wanted.items())


def _have_one_kind(value: Any, item: Any) -> bool:
    return item is not None and isinstance(value, str) == isinstance(item, str)


def _is_short(item: Any) -> bool:
    return isinstance(item, int) and abs(item) < 2**31


def _among(rows: list[Row]) -> str:
    return f"i.in_({sorted(row.number for row in rows)})"
