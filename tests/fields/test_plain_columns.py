"""SQLAlchemy's documented constructs give the same answer for fields without a conversion as for plain columns."""

from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import case, cast, func, select
from sqlalchemy.exc import DBAPIError, StatementError
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import (
    Bundle,
    DeclarativeBase,
    Mapped,
    Session,
    aliased,
    column_property,
    joinedload,
    mapped_column,
    query_expression,
    relationship,
    selectinload,
    subqueryload,
    with_expression,
    with_loader_criteria,
)

import qstore
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

DOCUMENTS = [
    {"order": 1, "n": 9, "s": "pear", "b": True},
    {"order": 2, "n": 100, "s": "Apple", "b": False},
    {"order": 3, "n": 10, "s": "pear", "b": True},
    {"order": 4, "n": 25, "s": "fig tree", "b": False},
    {"order": 5, "n": 3, "s": "fig", "b": True},
]
ORDER_NAMES = ["fig", "pear", "fig tree", "x", "Apple"]


class Base(DeclarativeBase):
    pass


stores = qstore.mount(Base, stores=["localqueue"])


class Plain(Base):
    __tablename__ = "plain"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    order: Mapped[int] = mapped_column("order_id")
    n: Mapped[int]
    s: Mapped[str] = mapped_column(sa.String(30))
    b: Mapped[bool]


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    order_id: Mapped[int] = mapped_column(sa.ForeignKey("orders.id"))


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str] = mapped_column(sa.String(30))
    lines: Mapped[list[Line]] = relationship()
    extra: Mapped[object] = query_expression()


class Side:
    """A model, with the four values of each document as fields or as columns."""

    def __init__(self, model: Any, value_of: Callable[[Any, str], Any]) -> None:
        self.model = model
        self.value_of = value_of
        self.id = model.id
        self.order = value_of(model, "order")
        self.n = value_of(model, "n")
        self.s = value_of(model, "s")
        self.b = value_of(model, "b")
        self.properties = {name: self._add_property(name) for name in ("n", "s", "b")}

    def _add_property(self, name: str) -> Any:
        """Give each order the value of its document, as a `column_property`."""
        value = select(getattr(self, name)).where(self.order == Order.id).correlate(Order).scalar_subquery()
        key = f"{self.model.__name__}_{name}"
        setattr(Order, key, column_property(value, deferred=True))
        return getattr(Order, key)


FIELDS = Side(stores.QueueMessage, lambda model, name: model.payload[name])
COLUMNS = Side(Plain, getattr)


class Larger(sa.FunctionElement):
    """A function of the application, with its own SQL."""

    type = sa.Numeric()
    name = "larger"
    inherit_cache = True


@compiles(Larger)
def _larger(element, compiler, **options):
    first, second = element.clauses
    return compiler.process(case((first > second, first), else_=second), **options)


class Twice(sa.ColumnElement):
    """An element of the application, which puts its argument into a text."""

    type = sa.Integer()
    inherit_cache = False

    def __init__(self, argument):
        self.argument = argument


@compiles(Twice)
def _twice(element, compiler, **options):
    return f"(2 * {compiler.process(element.argument, **options)})"


class Shouted(sa.ColumnElement):
    type = sa.String()
    inherit_cache = False

    def __init__(self, argument):
        self.argument = argument


@compiles(Shouted)
def _shouted(element, compiler, **options):
    return f"upper({compiler.process(element.argument, **options)})"


def ids(orders):
    return [(order.id,) for order in orders]


def in_view(session, query):
    session.execute(sa.CreateView(query, "a_view"))
    rows = session.execute(sa.text("SELECT * FROM a_view ORDER BY 1")).all()
    session.execute(sa.text("DROP VIEW a_view"))
    return rows


def in_copy(session, query):
    session.execute(query.into("a_copy"))
    rows = session.execute(sa.text("SELECT * FROM a_copy ORDER BY 1")).all()
    session.execute(sa.text("DROP TABLE a_copy"))
    return rows


def as_text(session, statement):
    sql = statement.compile(session.get_bind(), compile_kwargs={"literal_binds": True})
    return session.connection().exec_driver_sql(str(sql)).all()


def recursive(side):
    first = select(side.id.label("id"), side.n.label("n")).where(side.id == 1).cte(recursive=True)
    chain = first.union_all(select(side.id, side.n).join(first, side.id == first.c.id + 1))
    return select(chain.c.id).order_by(chain.c.n)


def running_sum(side):
    first = select(side.id.label("id"), side.n.label("total")).where(side.id == 1).cte(recursive=True)
    chain = first.union_all(select(side.id, first.c.total + side.n * 1).join(first, side.id == first.c.id + 1))
    return select(chain.c.id, chain.c.total).order_by(chain.c.id)


def first_of_each(side):
    rank = func.row_number().over(partition_by=side.s, order_by=side.n.desc()).label("place")
    ranked = select(side.id, side.n.label("n"), rank).subquery()
    return select(ranked.c.id, ranked.c.n).where(ranked.c.place == 1).order_by(ranked.c.n)


def on_alias(side):
    other = aliased(side.model, select(side.model).where(side.id > 1).subquery())
    return select(other.id).order_by(side.value_of(other, "n"))


def sums_behind_subquery(side):
    sums = select(side.s.label("s"), func.sum(side.n).label("total")).group_by(side.s).subquery()
    return select(sums.c.s, sums.c.total).where(sums.c.total > 5).order_by(sums.c.total)


def paged(side, option):
    query = select(Order).join(side.model, side.order == Order.id).options(option(Order.lines))
    return query.order_by(side.n.desc()).limit(3)


def loaded_properties(session, side):
    keys = [attribute.key for attribute in side.properties.values()]
    orders = session.scalars(select(Order).order_by(Order.id))
    return [tuple(getattr(order, key) for key in keys) for order in orders]


SHAPES: dict[str, Callable[[Session, Side], Any]] = {
    "compare": lambda session, side: select(side.id).where(side.n > 9, side.s != "fig").order_by(side.id),
    "in and between": lambda session, side: (
        select(side.id).where(side.s.in_(["fig", "pear"]), side.n.between(4, 50)).order_by(side.id)
    ),
    "condition": lambda session, side: select(side.id).where(side.b).order_by(side.id),
    "select": lambda session, side: select(side.n, side.s, side.b).order_by(side.id),
    "sort": lambda session, side: select(side.id).order_by(side.n.desc()),
    "group": lambda session, side: (
        select(side.s, func.count(), func.sum(side.n)).group_by(side.s).order_by(func.sum(side.n))
    ),
    "distinct": lambda session, side: select(func.count(side.s.distinct())),
    "mean": lambda session, side: select(func.round(func.avg(side.n), 1)),
    "maximum": lambda session, side: select(func.max(side.n)),
    "arithmetic": lambda session, side: select(side.n * 2 + 1, side.n - side.id).order_by(side.id),
    "part of a text": lambda session, side: select(side.id).where(side.s.contains("ig")).order_by(side.id),
    "join, field first": lambda session, side: (
        select(Order.id, side.n).join(side.model, side.order == Order.id).order_by(Order.id)
    ),
    "join, column first": lambda session, side: (
        select(Order.id, side.id).join(side.model, Order.name == side.s).order_by(Order.id, side.id)
    ),
    "lower": lambda session, side: select(side.id).where(func.lower(side.s) == "apple"),
    "coalesce": lambda session, side: select(func.sum(func.coalesce(side.n, 0))),
    "sum of a case": lambda session, side: select(func.sum(case((side.b, side.n), else_=0))),
    "in a subquery": lambda session, side: (
        select(Order.id).where(Order.id.in_(select(side.order).where(side.n > 9))).order_by(Order.id)
    ),
    "above the mean": lambda session, side: select(side.id).where(side.n > select(func.avg(side.n)).scalar_subquery()),
    "sums behind a subquery": lambda session, side: sums_behind_subquery(side),
    "first of each group": lambda session, side: first_of_each(side),
    "Query.count": lambda session, side: [(session.query(side.s).distinct().count(),)],
    "Query.distinct and order": lambda session, side: ids(session.query(side.model).distinct().order_by(side.n)),
    "Query.union": lambda session, side: (
        session.query(side.n)
        .filter(side.id < 3)
        .union(session.query(side.n).filter(side.id > 2))
        .order_by(side.n)
        .all()
    ),
    "Query.exists": lambda session, side: [
        (bool(session.scalar(select(session.query(side.n).filter(side.n > 99).exists()))),)
    ],
    "joinedload and limit": lambda session, side: ids(session.scalars(paged(side, joinedload)).unique()),
    "subqueryload and limit": lambda session, side: [
        (order.id, len(order.lines)) for order in session.scalars(paged(side, subqueryload))
    ],
    "selectinload and limit": lambda session, side: ids(session.scalars(paged(side, selectinload))),
    "aliased on a subquery": lambda session, side: on_alias(side),
    "Bundle": lambda session, side: [
        tuple(row)
        for row in session.scalars(
            select(Bundle("x", side.n.label("n"), side.s.label("s"), side.b.label("b"))).order_by(side.id)
        )
    ],
    "column_property, loaded": loaded_properties,
    "column_property, compared": lambda session, side: (
        select(Order.id).where(side.properties["n"] > 9, side.properties["s"] != "pear").order_by(Order.id)
    ),
    "column_property, sorted": lambda session, side: select(Order.id).order_by(side.properties["n"]),
    "with_expression": lambda session, side: [
        (order.extra,)
        for order in session.scalars(
            select(Order)
            .join(side.model, side.order == Order.id)
            .options(with_expression(Order.extra, side.s))
            .order_by(Order.id)
        )
    ],
    "with_expression and joinedload": lambda session, side: [
        (order.extra,)
        for order in session.scalars(paged(side, joinedload).options(with_expression(Order.extra, side.s))).unique()
    ],
    "with_loader_criteria": lambda session, side: ids(
        session.scalars(select(side.model).options(with_loader_criteria(side.model, side.n > 9)).order_by(side.id))
    ),
    "recursive query": lambda session, side: recursive(side),
    "recursive sum": lambda session, side: running_sum(side),
    "intersect": lambda session, side: sa.intersect(
        select(side.order).where(side.n > 20), select(Order.id).where(Order.id > 2)
    ),
    "except, column first": lambda session, side: sa.except_(select(Order.id), select(side.order).where(side.n > 3)),
    "filter of an aggregate": lambda session, side: select(func.sum(side.n).filter(side.b)),
    "range of values": lambda session, side: select(func.max(side.n) - func.min(side.n)),
    "share of the total": lambda session, side: select(func.round(side.n * 100 / func.sum(side.n).over(), 1)).order_by(
        side.id
    ),
    "cast to Numeric": lambda session, side: select(cast(side.n, sa.Numeric(10, 2))).order_by(side.id),
    "function with a type": lambda session, side: select(func.length(side.s, type_=sa.Integer)).order_by(side.id),
    "own FunctionElement": lambda session, side: select(Larger(side.n, 20)).select_from(side.model).order_by(side.id),
    "own element, selected": lambda session, side: select(Twice(side.n)).select_from(side.model).order_by(side.id),
    "own element, compared": lambda session, side: select(side.id).where(Shouted(side.s) == "PEAR").order_by(side.id),
    "own element, sorted": lambda session, side: select(side.id).order_by(Twice(side.n)),
    "own element of a text, selected": lambda session, side: (
        select(Shouted(side.s)).select_from(side.model).order_by(side.id)
    ),
    "op": lambda session, side: select(side.id).where(side.n.op("%")(2) == 0).order_by(side.id),
    "bool_op": lambda session, side: select(side.id).where(side.s.bool_op("LIKE")("fig%")).order_by(side.id),
    "column.op": lambda session, side: (
        select(side.id).join(Order, Order.name.op("=", is_comparison=True)(side.s)).order_by(side.id)
    ),
    "column.like": lambda session, side: (
        select(Order.id, side.id).join(side.model, Order.name.like(side.s)).order_by(Order.id, side.id)
    ),
    "column.startswith": lambda session, side: (
        select(Order.id, side.id).join(side.model, Order.name.startswith(side.s)).order_by(Order.id, side.id)
    ),
    "column.in_ of fields": lambda session, side: (
        select(Order.id, side.id).join(side.model, Order.id.in_([side.order, side.n])).order_by(Order.id, side.id)
    ),
    "column.between": lambda session, side: (
        select(Order.id, side.id).join(side.model, Order.id.between(side.order, side.n)).order_by(Order.id, side.id)
    ),
    "keyset paging": lambda session, side: (
        select(side.id).where(sa.tuple_(side.n, side.id) > sa.tuple_(9, 1)).order_by(side.n, side.id)
    ),
    "keyset paging by values": lambda session, side: (
        select(side.id).where(sa.tuple_(side.n, side.id) > (9, 1)).order_by(side.n, side.id)
    ),
    "SQL as a text": lambda session, side: as_text(session, select(side.n, side.s).order_by(side.id)),
    "CreateView": lambda session, side: in_view(session, select(side.id, side.n.label("n"), side.s.label("s"))),
    "CreateView of a boolean": lambda session, side: in_view(session, select(side.id, side.b.label("b"))),
    "Select.into": lambda session, side: in_copy(session, select(side.id, side.n.label("n"), side.s.label("s"))),
    "RETURNING": lambda session, side: session.execute(
        sa.delete(side.model).where(side.id == 2).returning(side.n, side.s, side.b)
    ).all(),
}
"""Each function returns a statement or its rows."""

NEW_IN_2_1 = {"CreateView", "CreateView of a boolean", "Select.into"}
UNSUPPORTED = "the database lacks it, also for plain columns"
REFUSED = "qstore asks for a conversion"
EXCEPTIONS: dict[str, dict[str, str]] = {
    "sqlite": {},
    "postgresql": {
        "maximum": REFUSED,
        "range of values": REFUSED,
        "Query.distinct and order": "for SELECT DISTINCT, ORDER BY expressions must appear in select list",
        "recursive sum": "operator does not exist: numeric #>> unknown",
        "share of the total": "function round(double precision, integer) does not exist",
        "function with a type": "function length(jsonb) does not exist",
        "own element, selected": "operator does not exist: integer * jsonb",
        "own element, sorted": "operator does not exist: integer * jsonb",
        "own element of a text, selected": "function upper(jsonb) does not exist",
        "op": "operator does not exist: jsonb % integer",
        "bool_op": "operator does not exist: jsonb ~~ character varying",
        "column.op": "operator does not exist: character varying = jsonb",
    },
    "mysql": {
        "filter of an aggregate": UNSUPPORTED,
        "RETURNING": UNSUPPORTED,
        "recursive sum": "Invalid data type for JSON data",
    },
    "mariadb": {
        "filter of an aggregate": UNSUPPORTED,
        "maximum": REFUSED,
        "range of values": REFUSED,
        "column_property, sorted": "Operand should contain 1 column(s)",
        "own element, sorted": "Operand should contain 1 column(s)",
    },
}
"""For each database, the shapes that give no answer, each with the reason or a part of the database's error."""

JSON_ON_MYSQL = {
    "own element of a text, selected",
    "SQL as a text",
    "CreateView",
    "CreateView of a boolean",
    "Select.into",
}
OTHER_ANSWERS = {
    "sqlite": {"CreateView of a boolean"},
    "postgresql": set(),
    "mysql": JSON_ON_MYSQL,
    "mariadb": JSON_ON_MYSQL,
}
"""The shapes that are known to return a field's JSON in place of its value. They do not run."""


@pytest.fixture(scope="module", params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path_factory):
    with empty_database(request.param, tmp_path_factory.mktemp("plain") / "host.sqlite") as engine:
        Base.metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            stores.localqueue(session).send_many(DOCUMENTS)
            for number, (document, name) in enumerate(zip(DOCUMENTS, ORDER_NAMES, strict=True), 1):
                lines = [Line(id=number * 10 + line) for line in range(number)]
                session.add(Order(id=number, name=name, lines=lines))
                session.add(Plain(id=number, **document))
        yield engine


def answer(engine, shape, side):
    """Return the rows. The type and the digits of a computed fraction depend on the type of the column."""
    with Session(engine) as session:
        result = SHAPES[shape](session, side)
        rows = result if isinstance(result, list) else session.execute(result).all()
    return [
        tuple(round(float(value), 3) if isinstance(value, float | Decimal) else value for value in row) for row in rows
    ]


def deviation(engine, shape):
    """Describe how the fields differ from the columns. Returns None if they do not."""
    try:
        expected = answer(engine, shape, COLUMNS)
    except DBAPIError:
        return UNSUPPORTED
    try:
        found = answer(engine, shape, FIELDS)
    except (qstore.InvalidInput, StatementError) as error:
        cause = getattr(error, "orig", error)
        return REFUSED if isinstance(cause, qstore.InvalidInput) else str(cause).partition("\n")[0]
    return None if found == expected else f"found {found}, expected {expected}"


def test_fields_give_the_answers_of_plain_columns(engine):
    """The shapes are no parameter, so that each of them runs on each database."""
    database = "mariadb" if getattr(engine.dialect, "is_mariadb", False) else engine.name
    left_out = OTHER_ANSWERS[database] | (NEW_IN_2_1 if sa.__version__.startswith("2.0.") else set())
    deviations = {shape: deviation(engine, shape) for shape in SHAPES if shape not in left_out}
    for shape in EXCEPTIONS[database].keys() - left_out:
        assert EXCEPTIONS[database][shape] in str(deviations.pop(shape)), shape
    assert {shape: found for shape, found in deviations.items() if found} == {}
