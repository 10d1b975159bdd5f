"""Finds the form that a field needs from its usage in a statement, such as ORDER BY or the right of an operator."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList
from sqlalchemy.types import NullType

from qstore.compat.sqlalchemy import ancestors as statements
from qstore.compat.sqlalchemy.ancestors import Ancestor, is_wrapper, unwrapped
from qstore.errors import InvalidInput
from qstore.orm.values.forms import (
    PLAIN,
    Fetched,
    Form,
    InForm,
    JsonComparison,
    choices_of,
    form_for_function,
    form_of,
    form_of_type,
)
from qstore.orm.values.parameters import is_untyped_parameter
from qstore.orm.values.refusals import refuse

ARITHMETIC = {operators.add, operators.sub, operators.mul, operators.truediv, operators.floordiv, operators.mod}
EQUALITY = (operators.eq, operators.ne)
IN = (operators.in_op, operators.not_in_op)
ORDERING = (operators.lt, operators.le, operators.gt, operators.ge, operators.between_op, operators.not_between_op)
TO_JSON = ("->", "#>", "#-", "||", "-")
"""JSON's own operators that return JSON."""
FROM_JSON = ("->>", "#>>", "?", "?|", "?&", "@>", "<@", "@?", "@@")
"""JSON's own operators that return a plain value."""

_SORTING_FUNCTIONS = ("min", "max", "least", "greatest")
_SUBTOTALS = ("rollup", "cube", "grouping_sets", "grouping")


class Usage(NamedTuple):
    """The position of a field in a statement, and the form that this position needs."""

    form: Form
    is_choice: bool = False
    """Whether the field passes a function such as `coalesce` on its way to what has decided the form."""
    sorters: tuple[str, ...] = ()
    """The functions and clauses around the field that compare it with other values, such as `max`."""
    modifiers: tuple[Any, ...] = ()
    """The operators of an item of ORDER BY, such as `desc_op`."""
    needs_float: bool = False
    """Whether MySQL's decimal would give a result with too many or too few digits after the point."""


class _Path(NamedTuple):
    """The way from a field to the top of its statement."""

    passed: tuple[Any, ...]
    ahead: Sequence[Ancestor]
    position: int = 0
    """The field's column in the query or the tuple that was passed last."""

    @property
    def parent(self) -> Any:
        return self.ahead[0].element if self.ahead else None

    def up(self, position: int | None = None) -> _Path:
        return _Path((*self.passed, self.parent), self.ahead[1:], self.position if position is None else position)

    def is_in(self, *parts: object) -> bool:
        """Whether the way comes from one of these parts of the parent."""
        return any(part is element for part in parts for element in self.passed)

    def positions_in(self, expressions: Iterable[Any]) -> list[int]:
        """Return the positions of the expressions from which the way comes."""
        child = next(element for element in reversed(self.passed) if not is_wrapper(element))
        return [position for position, expression in enumerate(expressions) if unwrapped(expression) is child]


def usage_of(field: Any, ancestors: Sequence[Ancestor]) -> Usage:
    """Return what the ancestors of a field need of it."""
    usage = _usage(_Path((field, unwrapped(field)), ancestors))
    return usage._replace(needs_float=_needs_float(ancestors)) if usage.form is Form.NUMBER else usage


def _usage(path: _Path) -> Usage:
    if path.ahead and path.ahead[0].clause in ("GROUP BY", "DISTINCT ON"):
        return Usage(Form.VALUE)
    match parent := path.parent:
        case None | sa.AliasedReturnsRows() | sa.Exists() | JsonComparison():
            return Usage(Form.VALUE)
        case InForm():
            return Usage(parent.form if parent.is_left_to_fields else Form.VALUE)
        case Fetched():
            return _usage(path._replace(ahead=path.ahead[1:]))
        case sa.Select():
            return _in_select(path)
        case sa.CompoundSelect():
            return _in_union(path)
        case sa.UpdateBase():
            return _in_write(path)
        case sa.Join() | sa.BooleanClauseList():
            return Usage(Form.TRUTH)
        case sa.Cast() | sa.TypeCoerce():
            return Usage(_for_cast(parent.type))
        case sa.Tuple():
            return _agreed(_usage(path.up(position)) for position in path.positions_in(parent.clauses))
        case sa.BinaryExpression() | ExpressionClauseList() if parent.operator is not operators.and_:
            return _beside_operator(path)
        case sa.UnaryExpression() if parent.operator in (operators.inv, operators.is_true, operators.is_false):
            return Usage(Form.TRUTH)
        case sa.Function() | sa.Case() | sa.Over() | sa.FunctionFilter() | sa.WithinGroup():
            return _in_function(path)
        case sa.FunctionElement() | sa.Extract():
            return Usage(Form.ARGUMENT)
    return _in_order(path) if path.is_in(statements.own_order(parent)) else _usage(path.up())


def _agreed(usages: Iterable[Usage]) -> Usage:
    """Return the usage of a field that stands in several parts of its parent. The compiler does not say which one."""
    first, *others = [*usages] or [Usage(Form.VALUE)]
    if any(other.form is not first.form for other in others):
        refuse("one Python object of a field stands where different types are needed")
    return first


def _for_cast(target: Any) -> Form:
    try:
        form = form_of_type(target)
    except InvalidInput:  # such as a date, which the database reads from a text
        return Form.TEXT
    return {Form.TEXT: Form.SQLALCHEMY_JSON, Form.BOOLEAN: Form.TRUTH}.get(form, form) if form else Form.ARGUMENT


def _beside_operator(path: _Path) -> Usage:
    op = path.parent.operator
    if isinstance(op, operators.custom_op):
        return Usage(Form.SQLALCHEMY_JSON if op.opstring in (*TO_JSON, *FROM_JSON) else Form.ARGUMENT)
    parts = list(path.parent.get_children())
    if operators.is_comparison(op):
        left = path.parent.left
        right = path.parent.right
        other = right if path.is_in(left) else left
        if is_untyped_parameter(other):
            return Usage(Form.PARAMETER)
        return _compared(op, form_of(other, path.position))
    forms = {form_of(part) for part in parts}
    if op is not operators.concat_op:
        return Usage(Form.NUMBER if op in ARITHMETIC else Form.ARGUMENT)
    return Usage(Form.JSONB if Form.JSON in forms else Form.TEXT)


def _compared(op: Any, other: Form | None) -> Usage:
    """Return the usage of a field that is compared with an expression of a form."""
    sorters = ("a comparison",) if op in ORDERING else ()
    if other is Form.JSON:
        return Usage(Form.COMPARED_JSON, sorters=sorters)
    if other is Form.VALUE:
        return Usage(Form.MEMBER) if op in IN else Usage(Form.NATIVE, sorters=sorters)
    if other is None:
        return Usage(Form.NATIVE if op in (*EQUALITY, *ORDERING) else Form.ARGUMENT)
    return Usage(other)


def _in_function(path: _Path) -> Usage:
    parent = path.parent
    match parent:
        case sa.Case() if path.is_in(*(condition for condition, _ in parent.whens)):
            return Usage(Form.TRUTH) if parent.value is None else _compared(operators.eq, form_of(parent.value))
        case sa.Case() if path.passed[-1] is parent.value:
            as_result = [_as_choice(path, sorters=())] if path.is_in(*choices_of(parent)) else []
            return _agreed([_compared(operators.eq, form_of(parent.whens[0][0])), *as_result])
        case sa.FunctionFilter() if not path.is_in(parent.func):
            return Usage(Form.TRUTH)
        case sa.Over() if path.is_in(parent.partition_by):
            return Usage(Form.KEY)
        case sa.Over() if path.is_in(parent.order_by):
            return _in_order(path)
        case sa.Over() | sa.FunctionFilter():
            return _usage(path.up())
    name = parent.name.lower() if isinstance(parent, sa.Function) else ""
    if "json" in name:
        return Usage(Form.JSON)
    if name == "distinct":
        usage = _usage(path.up())
        return Usage(Form.ARGUMENT) if usage.form is Form.UNTYPED else usage
    if name in _SUBTOTALS:
        return Usage(Form.VALUE)
    if name == "count":
        return Usage(Form.KEY)
    if form := form_for_function(parent):
        return Usage(form)
    if path.is_in(*choices_of(parent)):
        return _as_choice(path, sorters=(name,) if name in _SORTING_FUNCTIONS else ())
    return Usage(Form.JSON if isinstance(parent.type, sa.JSON) else Form.ARGUMENT)


def _as_choice(path: _Path, sorters: tuple[str, ...]) -> Usage:
    """Return the usage of a field that can be the result of its parent, as in `coalesce(field, 0)`."""
    form = form_of(path.parent)
    if form in PLAIN:
        return Usage(form, is_choice=True)
    usage = Usage(Form.JSON) if form is Form.JSON else _usage(path.up())
    if usage.form is Form.ORDER:
        return Usage(Form.KEY, is_choice=True, sorters=(*sorters, "ORDER BY"))
    form = Form.KEY if usage.form is Form.VALUE else usage.form
    return Usage(form, is_choice=True, sorters=sorters + usage.sorters)


def _in_order(path: _Path) -> Usage:
    modifiers = tuple(element.modifier for element in path.passed if isinstance(element, sa.UnaryExpression))
    return Usage(Form.ORDER, modifiers=modifiers)


def _in_select(path: _Path) -> Usage:
    select, clause = path.ahead[0]
    match clause:
        case "ORDER BY":
            return _in_order(path)
        case "LIMIT":
            return Usage(Form.NUMBER)
        case "columns":
            positions = path.positions_in(select.selected_columns)
            return _agreed(_as_column(path.up(position), select) for position in positions)
    return Usage(Form.TRUTH)


def _in_union(path: _Path) -> Usage:
    union, clause = path.ahead[0]
    if clause is not None:
        return Usage(Form.VALUE)
    form = form_of(union, path.position)
    if form is not Form.VALUE:
        return Usage(Form.SQLALCHEMY_JSON if form is Form.JSON else form or Form.ARGUMENT)
    usage = _as_column(path.up(), union)
    is_distinct = union.keyword.value != "UNION ALL"
    return usage._replace(form=Form.KEY) if is_distinct and usage.form is Form.VALUE else usage


def _as_column(path: _Path, select: Any) -> Usage:
    """Return the usage of a field that a query selects. `path` has passed that query."""
    usage = _usage(path)
    if usage.form not in (Form.VALUE, Form.KEY):
        return usage
    column = select.selected_columns[path.position]
    if form_of(column) is Form.JSON:  # the column of a union with JSON
        usage = usage._replace(form=Form.SQLALCHEMY_JSON)
    is_last_query = not isinstance(path.parent, sa.CompoundSelect)
    if isinstance(column.type, NullType) and is_last_query and not usage.is_choice:
        return Usage(Form.UNTYPED)
    if getattr(column, "name", None) in set(statements.sorted_names(select)):
        form = Form.KEY if usage.form is Form.VALUE else usage.form
        return usage._replace(form=form, sorters=(*usage.sorters, "ORDER BY"))
    return usage


def _in_write(path: _Path) -> Usage:
    statement, clause = path.ahead[0]
    if clause == "columns":  # of RETURNING
        return Usage(Form.UNTYPED if isinstance(path.passed[-1].type, NullType) else Form.VALUE)
    if statement.is_delete:
        return Usage(Form.TRUTH)
    if isinstance(path.passed[-1], sa.SelectBase):
        columns = [statements.selected_into(statement)[path.position]]
    else:
        written = statements.written_values(statement)
        child = next(element for element in reversed(path.passed) if isinstance(element, sa.ColumnElement))
        columns = [column for column, value in written if unwrapped(value) is unwrapped(child)]
        # MySQL's upsert compiles a copy of each value.
        columns = columns or [column for column, value in written if _is_copy(unwrapped(value), unwrapped(child))]
    forms = [form_of_type(column.type) or Form.SQLALCHEMY_JSON for column in columns if column is not None]
    return _agreed(map(Usage, forms or [Form.TRUTH]))


def _is_copy(value: object, expression: Any) -> bool:
    return isinstance(value, sa.ClauseElement) and value.compare(expression)


def is_listed(field: Any, ancestors: Sequence[Ancestor]) -> bool:
    """Whether a field is the column of a subquery in IN or NOT IN, or that column is NULL because the field is."""
    is_selected = False
    child = field
    for element, clause in ancestors:
        if isinstance(element, sa.ClauseList) or is_wrapper(element):
            continue
        is_query = is_selected and isinstance(element, (sa.SelectBase, sa.ScalarSelect))
        if isinstance(element, sa.Select) and clause == "columns":
            is_selected = True
        elif not is_query and not any(unwrapped(part) is child for part in _sources_of_null(element)):
            return is_selected and isinstance(element, sa.BinaryExpression) and element.operator in IN
        child = element
    return False


def _sources_of_null(expression: object) -> list[Any]:
    """Return the parts of an expression whose NULL becomes its result."""
    match expression:
        case sa.Case() | sa.UnaryExpression(operator=operators.distinct_op):
            return choices_of(expression)
        case sa.Function() if expression.name.lower() in ("distinct", "coalesce", "ifnull"):
            return choices_of(expression)[-1:]
    return []


def _needs_float(ancestors: Sequence[Ancestor]) -> bool:
    """Whether a number ends in a text, as in `concat(field + 1, "")`, in `column / field` or in `integer * field`."""
    for element, clause in ancestors:
        is_condition = isinstance(element, sa.BinaryExpression) and operators.is_comparison(element.operator)
        is_lookup = isinstance(element, sa.Case) and element.value is not None
        if is_condition or is_lookup or isinstance(element, sa.AliasedReturnsRows) or clause not in (None, "columns"):
            break
        op = element.operator if isinstance(element, (sa.BinaryExpression, ExpressionClauseList)) else None
        if op is operators.truediv or (op is operators.mul and isinstance(element.type, sa.Integer)):
            return True
        if isinstance(element, sa.ColumnElement) and isinstance(element.type, sa.String):
            return True
        if form_for_function(element) is Form.TEXT:
            return True
    return False


def is_key(field: Any, ancestors: Sequence[Ancestor]) -> bool:
    """Whether the innermost query groups its rows by a field, with GROUP BY or DISTINCT."""
    select = next((element for element, _ in ancestors if isinstance(element, sa.Select)), None)
    keys = () if select is None else statements.distinct_keys(select)
    return any(key is not None and field.compare(key, compare_annotations=False) for key in keys)
