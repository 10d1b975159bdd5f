"""Random statements around the generated terms, each with Python's answer."""

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate
from random import Random
from statistics import fmean
from typing import Any

from tests.fields.conditions import Conditions
from tests.fields.documents import COLUMNS, INTEGERS, ROW_COUNT, Kind, Row
from tests.fields.expressions import CONSTANTS, SCALARS, SORTABLE
from tests.fields.queries import Computed, Exact, Query, Trait
from tests.fields.sources import Source
from tests.fields.terms import CONVERSIONS, Term, constant, strict

MARK = 77
"""The value that an UPDATE writes into the rows that it finds."""

AGGREGATES: dict[str, Callable[[list[Any]], Any]] = {
    "func.count({})": len,
    "func.count(distinct({}))": lambda values: len(set(values)),
    "func.sum({})": lambda values: sum(values) if values else None,
    "func.avg({})": lambda values: fmean(values) if values else None,
    "func.min({})": lambda values: min(values, default=None),
    "func.max({})": lambda values: max(values, default=None),
}


def random_queries(sources: Sequence[Source], seed: int, count: int) -> list[Query]:
    """Return at least `count` queries. A greater count adds queries, and leaves the first ones as they are."""
    chance = Random(seed)
    weights = [3 if len(source.fields) > 1 else 1 for source in sources]
    queries: list[Query] = []
    while len(queries) < count:
        [source] = chance.choices(sources, weights)
        queries += _random_statement(chance, source)
    return queries


def _random_statement(chance: Random, source: Source) -> list[Query]:
    reads = [Statement.filtered, Statement.selected, Statement.selected, Statement.sorted, Statement.sorted]
    reads += [Statement.grouped, Statement.aggregated, Statement.windowed, Statement.joined]
    if any(field.kind is Kind.NUMBER for field in source.fields):
        reads.append(Statement.computed)
    if chance.random() < 0.25:
        return chance.choice(reads)(Statement(chance, source, is_behind_subquery=True))
    shapes = [*reads, *[Statement.filtered] * 4, Statement.in_lambda, Statement.with_computed_column]
    if not source.name.startswith("view."):
        shapes += [Statement.written] * 2
    return chance.choice(shapes)(Statement(chance, source))


class Statement:
    """Generates one statement, or a few that share their terms. Call one public method of each instance."""

    def __init__(self, chance: Random, source: Source, *, is_behind_subquery: bool = False) -> None:
        self._chance = chance
        self._source = source
        self._terms = Conditions(chance, source, is_behind_subquery=is_behind_subquery)
        self._i = self._terms.row_number.code
        self._depth = chance.choice([0, 1, 1, 2, 2, 3])
        self._definitions: list[str] = []

    def filtered(self) -> list[Query]:
        """Use one condition in SELECT, UPDATE and DELETE."""
        condition = self._terms.condition(self._depth)
        rows = self._defined_rows(condition)
        found = [(row.number,) for row in rows if condition.evaluate(row)]
        where = self._where(rows, condition, also=condition.code)
        queries = [self._query(f"select({self._i}){where}", found)]
        if self._source.writable_column is None or self._terms.is_behind_subquery:
            return queries

        if self._terms.has_subquery_of_source:
            table, number, column = "marks", "marks.c.id", "marks.c.mark"
            where = f".where(marks.c.id.in_(select(i){where}))"
        else:
            table, number, column = "Model", "i", f"Model.{self._source.writable_column}"
            where = f".where(exists(){where})" if _uses_orders(condition) else where
        kept = [(row.number,) for row in self._source.rows if (row.number,) not in found]
        update = f"update({table}){where}.values({{{column}: {MARK}}})"
        queries.append(self._query(f"select({number}).where({column} == {MARK})", found, write=update))
        queries.append(self._query(f"select({number})", kept, write=f"delete({table}){where}"))
        return queries

    def in_lambda(self) -> list[Query]:
        """Run one lambda with two values. SQLAlchemy calls it only for the first value."""
        kind = self._terms.kind()
        field, sign = self._terms.field(kind), self._terms.sign(kind)
        template = self._chance.choice(["select(i).where(lambda: {})", "lambda_stmt(lambda: select(i).where({}))"])
        is_list = self._chance.random() < 0.3
        queries = []
        for value in self._chance.sample(CONSTANTS[kind], 2):
            argument = [value, self._chance.choice(CONSTANTS[kind])] if is_list else value
            variable = constant(argument, "value")
            if is_list:
                condition = strict("{}.in_({})", lambda found, listed: found in listed, field, variable)
            else:
                condition = self._terms.comparison(field, sign, variable)
            rows = self._defined_rows(condition)
            self._definitions = [f"def query(i, p, value): return {template.format(condition.code)}"]
            if len(rows) == ROW_COUNT:
                found = [(row.number,) for row in rows if condition.evaluate(row)]
                queries.append(self._query(f"query(i, p, {argument!r})", found))
        return queries

    def selected(self) -> list[Query]:
        value = self._selected_value(self._terms.kind(list(Kind)))
        rows = self._defined_rows(value)
        answer = [(row.number, _expected(value, row)) for row in rows]
        return [self._query(f"select({self._i}, {value.code}){self._where(rows, value)}", answer)]

    def computed(self) -> list[Query]:
        """Select a computed number and its sum. On PostgreSQL, they must have Python's types."""
        number = self._terms.typed_number(self._depth)
        expected = Exact if self._source.database == "postgresql" else Computed
        rows = self._chance.sample(self._source.rows, 3)
        each = [(row.number, expected(number.evaluate(row))) for row in self._source.rows]
        total = expected(_aggregated("func.sum({})", number, rows))
        return [
            self._query(f"select({self._i}, {number.code})", each),
            self._query(f"select(func.sum({number.code})){self._where(rows)}", [(total,)]),
        ]

    def sorted(self) -> list[Query]:
        shape = self._chance.choice(["direct", "direct", "label", "subquery", "union"])
        kind = self._terms.kind(SORTABLE)
        value = self._terms.value(kind, self._depth - 1) if shape == "direct" else self._selected_value(kind, less=1)
        self._note_sorting_by(value)
        rows = self._sortable_rows(value)
        where = self._where(rows, value)
        is_descending = self._chance.random() < 0.4
        rows.sort(key=value.evaluate, reverse=is_descending)
        direction = "desc({})" if is_descending else self._chance.choice(["{}", "asc({})"])
        labelled = f"select({self._i}.label('i'), {value.code}.label('v')){where}"
        answer: list[tuple[Any, ...]] = [(row.number, _expected(value, row)) for row in rows]
        if shape == "direct":
            code = f"select({self._i}){where}.order_by({direction.format(value.code)}, {self._i})"
            answer = [(row.number,) for row in rows]
        elif shape == "subquery":
            self._definitions.append(f"v = {value.code}")
            inner = f"select({self._i}.label('i'), v.label('v')){where}.order_by({direction.format('v')}, {self._i})"
            self._definitions.append(f"top = {inner}.limit(7).subquery()")
            code = f"select(top).order_by({direction.format('top.c.v')}, top.c.i)"
            answer = answer[:7]
        else:
            self._terms.traits.add(Trait.SORTED_BY_LABEL)
            self._definitions.append(f"rows = {labelled}")
            code = f"{'rows' if shape == 'label' else 'union_all(rows, rows)'}.order_by({direction.format("'v'")}, 'i')"
            if shape == "union":
                answer = [pair for pair in answer for _ in range(2)]
        return [self._query(code, answer, is_ordered=True)]

    def grouped(self) -> list[Query]:
        """Null and missing are one group, and so are 17 and 17.0."""
        key = self._selected_value(self._terms.kind(), less=1)
        self._definitions.append(f"key = {key.code}")
        if self._chance.random() < 0.3:
            rows = self._groupable_rows(key)
            answer = [(_expected_key(key, value),) for value in _groups(key, rows)]
            return [self._query(f"select(key){self._where(rows, key)}.distinct()", answer)]

        template, argument, rows = self._aggregate(self._groupable_rows(key))
        aggregate = template.format(argument.code)
        where = self._where(rows, key, argument)
        # MySQL does not recognize a subquery or a list of tuples in GROUP BY, also with ordinary columns.
        needs_label = "select(" in key.code or "tuple_(" in key.code
        if needs_label or self._chance.random() < 0.2:
            code = f"select(key.label('k'), {aggregate}){where}.group_by({"text('k')" if needs_label else "'k'"})"
        else:
            code = f"select(key, {aggregate}){where}.group_by(key)"
        results = {value: _aggregated(template, argument, group) for value, group in _groups(key, rows).items()}
        is_numeric = all(isinstance(result, int | float | None) for result in results.values())
        if is_numeric and any(results.values()) and self._chance.random() < 0.4:
            code += f".having({aggregate} > 2)"
            results = {value: result for value, result in results.items() if result is not None and result > 2}
        return [
            self._query(
                code, [(_expected_key(key, value), _computed(argument, result)) for value, result in results.items()]
            )
        ]

    def aggregated(self) -> list[Query]:
        template, argument, rows = self._aggregate(self._source.rows)
        code = f"select({template.format(argument.code)}){self._where(rows, argument)}"
        return [self._query(code, [(_computed(argument, _aggregated(template, argument, rows)),)])]

    def windowed(self) -> list[Query]:
        kind = self._terms.kind()
        shapes = ["partition", *["rank"] * (kind in SORTABLE), *["sum"] * (kind is Kind.NUMBER)]
        if kind not in CONVERSIONS:  # `lag` has no type, so it returns the stored form, also of an ordinary column
            shapes.append("lag")
        shape = self._chance.choice(shapes)
        value = self._terms.value(kind, self._depth - 1)
        rows = self._sortable_rows(value) if shape == "rank" else self._groupable_rows(value)
        values = [value.evaluate(row) for row in rows]
        results: list[Any]
        if shape == "rank":
            self._note_sorting_by(value)
            window = f"func.rank().over(order_by={value.code})"
            results = [sorted(values).index(own) + 1 for own in values]
        elif shape == "partition":
            window = f"func.count().over(partition_by={value.code})"
            results = [values.count(own) for own in values]
        elif shape == "lag":
            window = f"func.lag({value.code}).over(order_by={self._i})"
            results = [None, *values][: len(values)]
            if value.is_fields_alone or value.is_untyped_function:
                self._terms.traits.add(Trait.SELECTS_UNTYPED_FUNCTION)
        else:
            window = f"func.sum({value.code}).over(order_by={self._i})"
            results = list(accumulate(values, lambda total, own: total if own is None else (total or 0) + own))
        answer = [(row.number, Computed(result)) for row, result in zip(rows, results, strict=True)]
        return [self._query(f"select({self._i}, {window}){self._where(rows, value)}", answer)]

    def joined(self) -> list[Query]:
        """Join each document with all orders whose column matches its field."""
        kind = self._terms.kind()
        left, right = self._chance.sample([self._terms.field(kind), self._terms.column(kind)], 2)
        condition = self._terms.comparison(left, self._chance.choice(["==", self._terms.sign(kind)]), right)
        orders = [row.order for row in self._source.rows[-5:]]
        rows, answer = [], []
        for row in self._source.rows:
            pairs = [replace(row, order=order) for order in orders]
            if all(map(condition.is_defined, pairs)):
                rows.append(row)
                answer += [(row.number, pair.order["id"]) for pair in pairs if condition.evaluate(pair)]
        table = "q" if self._terms.is_behind_subquery else "Model"
        where = self._where(rows, also=f"order.id >= {orders[0]['id']}")
        return [self._query(f"select({self._i}, order.id).join_from({table}, orders, {condition.code}){where}", answer)]

    def with_computed_column(self) -> list[Query]:
        """Compute a value in a subquery, and compare or aggregate it outside."""
        kind = self._terms.kind()
        value = self._selected_value(kind)
        rows = self._groupable_rows(value)
        column = replace(value, code="inner.c.v", field=None)
        is_function = value.can_be_field and value.field is None
        if self._chance.random() < 0.3:
            template = "func.sum({})" if kind is Kind.NUMBER else "func.count(distinct({}))"
            code = f"select({template.format(column.code)})"
            answer: list[tuple[Any, ...]] = [(Computed(_aggregated(template, value, rows)),)]
            is_operand = True
        else:
            other = self._terms.constant(kind) if self._chance.random() < 0.5 else self._terms.column(kind)
            left, right = self._chance.sample([column, other], 2)
            condition = self._terms.comparison(left, self._terms.sign(kind), right)
            rows = [row for row in rows if condition.is_defined(row)]
            link = "order.id == inner.c.i, " if _uses_orders(other) else ""
            code = f"select(inner.c.i, inner.c.v).where({link}{condition.code})"
            answer = [(row.number, _expected(value, row)) for row in rows if condition.evaluate(row)]
            is_operand = _uses_orders(other)  # Python asks the order's column first, whose class is a subclass
        if is_function and is_operand:
            self._terms.traits.add(Trait.COMPUTED_COLUMN_AS_OPERAND)
        inner = f"select(i.label('i'), {value.code}.label('v')){self._where(rows, value)}"
        self._definitions.append(f"inner = {inner}.{self._chance.choice(['subquery', 'cte'])}()")
        return [self._query(code, answer)]

    def written(self) -> list[Query]:
        """Write a field into a column of its own kind, or into the JSON column."""
        kind = self._terms.kind(list(Kind))
        if kind not in SCALARS or self._chance.random() < 0.3:
            value, column = self._terms.bare_field(kind), "details"
        else:
            value = self._terms.value(kind, min(self._depth - 1, 1))
            is_integer = value.field is not None and value.field.values is INTEGERS
            names = [name for name, (column_kind, _) in COLUMNS.items() if column_kind is kind]
            column = "weight" if kind is Kind.NUMBER and not is_integer else names[0]
        rows = self._defined_rows(value)
        expected = [_expected(value, row) if column == "details" else Computed(value.evaluate(row)) for row in rows]
        answer = [(row.number, result) for row, result in zip(rows, expected, strict=True)]
        shape = self._chance.choice(["insert", "update"] if _uses_orders(value) else ["insert", "update", "subquery"])
        if shape == "insert":
            selected = f"select(i + 100, {value.code}){self._where(rows, value)}"
            write = f"insert(orders).from_select(['id', {column!r}], {selected})"
            check = f"select(order.id - 100, order.{column}).where(order.id > 100)"
            return [self._query(check, answer, write=write)]
        where = self._where(rows, also="order.id == i")
        if shape == "update":
            write = f"update(orders){where}.values({column}={value.code})"
        else:
            write = f"update(orders).values({column}=select({value.code}){where}.scalar_subquery())"
        check = f"select(order.id, order.{column}){self._where(rows, number='order.id')}"
        return [self._query(check, answer, write=write)]

    def _note_sorting_by(self, value: Term) -> None:
        if value.is_fields_alone and value.field is None:
            self._terms.traits.add(Trait.SORTED_BY_FUNCTION)

    def _selected_value(self, kind: Kind, less: int = 0) -> Term:
        value = self._terms.value(kind, self._depth - less)
        if value.is_untyped_function:
            self._terms.traits.add(Trait.SELECTS_UNTYPED_FUNCTION)
        return value

    def _aggregate(self, rows: list[Row]) -> tuple[str, Term, list[Row]]:
        """Choose one of AGGREGATES and its argument. Also return the rows for which it has a single right result."""
        kind = self._terms.kind()
        templates = ["func.count({})", "func.count(distinct({}))"]
        if kind in (Kind.NUMBER, Kind.BOOLEAN):
            templates += ["func.sum({})", "func.avg({})"] * 2
        if kind not in (Kind.BOOLEAN, Kind.UUID):
            templates += ["func.min({})", "func.max({})"]
        template = self._chance.choice(templates)
        depth = 0 if kind is Kind.BOOLEAN else self._depth - 1  # PostgreSQL has no sum of its own booleans
        argument = self._terms.value(kind, depth)
        rows = [row for row in self._groupable_rows(argument) if row in rows]
        if template in ("func.min({})", "func.max({})"):
            if argument.can_be_field:
                self._terms.traits.add(Trait.MIN_OR_MAX)
            if argument.is_untyped_function:
                self._terms.traits.add(Trait.SELECTS_UNTYPED_FUNCTION)
            sortable = self._sortable_rows(argument)
            rows = [row for row in rows if row in sortable or argument.evaluate(row) is None]
        return template, argument, rows

    def _defined_rows(self, term: Term) -> list[Row]:
        return [row for row in self._source.rows if term.is_defined(row)]

    def _sortable_rows(self, term: Term) -> list[Row]:
        return [row for row in self._defined_rows(term) if self._terms.can_sort(term.evaluate(row))]

    def _groupable_rows(self, term: Term) -> list[Row]:
        """Leave out the texts that differ from an earlier one only in case, because a collation can merge them.

        Also leave out the float -0.0. MySQL groups it apart from 0.0, also in a plain column.
        """
        spellings: dict[str, str] = {}
        rows = []
        for row in self._defined_rows(term):
            text = str(term.evaluate(row))
            first_spelling = spellings.setdefault(text.lower(), text)
            if text == first_spelling and text != "-0.0":
                rows.append(row)
        return rows

    def _where(self, rows: list[Row], *terms: Term, also: str | None = None, number: str | None = None) -> str:
        """Return the call of `where` that keeps these rows, and joins each with its order if a term needs that."""
        conditions = [also] if also else []
        if any(map(_uses_orders, terms)):
            conditions.append(f"order.id == {self._i}")
        if left_out := [row.number for row in self._source.rows if row not in rows]:
            conditions.append(f"{number or self._i}.not_in({left_out})")
        return f".where({', '.join(conditions)})" if conditions else ""

    def _query(
        self, code: str, answer: list[tuple[Any, ...]], *, is_ordered: bool = False, write: str | None = None
    ) -> Query:
        definitions = self._definitions
        if self._terms.is_behind_subquery:
            definitions = [*self._subquery_for(" ".join([*definitions, code])), *definitions]
        traits = frozenset(self._terms.traits)
        return Query(self._source, code, answer, is_ordered, tuple(definitions), write, self._terms.parameters, traits)

    def _subquery_for(self, code: str) -> list[str]:
        """Define the subquery `q`, with the columns that the code uses."""
        columns = ["i.label('i')"]
        for name in sorted(set(re.findall(r"\bq\.c\.(\w+)", code)) - {"i"}):
            columns.append("p.label('whole')" if name == "whole" else f"p[{name!r}].label({name!r})")
        subqueries = [
            "fields.subquery()",
            "fields.limit(99).subquery()",  # the database cannot merge it into the outer query
            "fields.cte()",
            "union_all(fields.where(i <= 12), fields.where(i > 12)).subquery()",
            "select(fields.subquery()).subquery()",
        ]
        return [f"fields = select({', '.join(columns)})", f"q = {self._chance.choice(subqueries)}"]


def _uses_orders(term: Term) -> bool:
    return "order." in term.code


def _expected(term: Term, row: Row) -> Any:
    value = term.evaluate(row)
    return value if term.field else _computed(term, value)


def _computed(term: Term, value: Any) -> Any:
    """A conversion has an exact type, and so do its minimum, its maximum and its count."""
    return value if term.is_conversion else Computed(value)


def _expected_key(term: Term, value: Any) -> Any:
    """A group with 17 and 17.0 can show either number."""
    return value if term.field and term.field.kind is not Kind.NUMBER else _computed(term, value)


def _groups(key: Term, rows: list[Row]) -> dict[Any, list[Row]]:
    groups = defaultdict(list)
    for row in rows:
        groups[key.evaluate(row)].append(row)
    return groups


def _aggregated(template: str, argument: Term, rows: list[Row]) -> Any:
    values = [argument.evaluate(row) for row in rows]
    return AGGREGATES[template]([value for value in values if value is not None])
