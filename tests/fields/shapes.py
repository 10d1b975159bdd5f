"""Fixed queries for what the generator does not reach: rarer operators, JSON functions, and times."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from tests.fields.documents import COMPLETE_ROWS, LONG, UUIDS, instant
from tests.fields.queries import Computed, Query, Trait
from tests.fields.sources import Source

type Document = dict[str, Any]

NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)

CONDITIONS: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "p['name'].like('Ann%')": ("name", lambda name: name.startswith("Ann")),
    "p['name'].not_like('Ann%')": ("name", lambda name: not name.startswith("Ann")),
    "p['name'].ilike('%lee')": ("name", lambda name: name.endswith("Lee")),
    "p['name'].icontains('NN')": ("name", lambda name: "nn" in name),
    "p['name'].istartswith('ANN')": ("name", lambda name: name.startswith("Ann")),
    "p['name'].iendswith('BOB')": ("name", lambda name: name == "Bob"),
    "p['name'].regexp_match('^Ann')": ("name", lambda name: name.startswith("Ann")),
    "p['name'].in_({'Ann': 1, '17': 2}.keys())": ("name", lambda name: name in ("Ann", "17")),
    "p['m'].in_(range(11))": ("m", lambda m: m < 11),
    "p['n'] > Decimal('9.5')": ("n", lambda n: n > 9.5),
    "p['n'] > i * 4 - i * 4 + 9": ("n", lambda n: n > 9),
    f"p['big'].in_([5, {LONG}])": ("big", lambda big: big in (5, LONG)),
    f"p['big'].between(6, {LONG})": ("big", lambda big: big == LONG),
    "p['day'] >= datetime.date(2027, 1, 2)": ("day", lambda day: instant(day).date() >= NOON.date()),
    "p['at'].as_datetime() >= datetime.date(2027, 1, 2)": ("at", lambda at: instant(at).date() >= NOON.date()),
    f"p['at'].as_datetime() > {NOON!r}": ("at", lambda at: instant(at) > NOON),
    f"p['owner'] == {UUIDS[0]!r}": ("owner", lambda owner: UUID(owner) == UUIDS[0]),
    f"p['owner'].as_uuid() == {UUIDS[2]!r}": ("owner", lambda owner: UUID(owner) == UUIDS[2]),
    "p['owner'].is_not(None)": ("owner", lambda _: True),
    "p['user'].has_key('age')": ("user", lambda user: "age" in user),
    "p['name'].astext == 'Ann'": ("name", lambda name: name == "Ann"),
    "p['lines'].contains([{'sku': 'Ann'}])": ("lines", lambda lines: any(line["sku"] == "Ann" for line in lines)),
    "p[('user', 'age')] > 9": ("user", lambda user: (user.get("age") or 0) > 9),
    "p.contains({'m': 9})": ("m", lambda m: m == 9),
    "p['tags'].like('%\"rain\"%')": ("tags", lambda tags: "rain" in tags),
    "cast(p['name'], Text) == '\"Ann\"'": ("name", lambda name: name == "Ann"),
}
"""For each condition, the field that it reads, and whether a value of that field meets the condition."""

VALUES: dict[str, tuple[Callable[[Document], Any], set[Trait]]] = {
    "p['n'] / p['m']": (lambda document: document["n"] / document["m"], set()),
    "p['n'] / 3": (lambda document: document["n"] / 3, set()),
    "2 / p['m']": (lambda document: 2 / document["m"], set()),
    "i / p['m']": (lambda document: document["i"] / document["m"], set()),
    "p['name'].concat('!')": (lambda document: document["name"] + "!", set()),
    "func.substr(p['at'], 1, 10)": (lambda document: document["at"][:10], {Trait.FUNCTION_OF_ONE_TYPE}),
    "cast(func.date(p['day']), Text)": (lambda document: document["day"], {Trait.FUNCTION_OF_ONE_TYPE}),
    "func.char_length(p['name'])": (lambda document: len(document["name"]), {Trait.FUNCTION_OF_ONE_TYPE}),
    "cast(p['at'], Text)": (lambda document: json.dumps(document["at"]), set()),
    "p['n'] + p['m']": (lambda document: document["n"] + document["m"], {Trait.NO_SINGLE_MEANING}),
    "p['name'] + p['note']": (lambda document: document["name"] + document["note"], {Trait.NO_SINGLE_MEANING}),
}

LENGTH_OF_LIST = {"postgresql": "jsonb_array_length", "mysql": "json_length", "mariadb": "json_length"}


def fixed_queries(source: Source) -> list[Query]:
    """The source must have documents."""
    return [*_conditions(source), *_values(source), *_without_single_meaning(source), *_others(source)]


def _numbers_where(source: Source, name: str, is_met: Callable[[Any], bool]) -> list[tuple[Any, ...]]:
    rows = [row for row in source.rows if row.document.get(name) is not None]
    return [(row.number,) for row in rows if is_met(row.document[name])]


def _conditions(source: Source) -> list[Query]:
    return [
        Query(source, f"select(i).where({code})", _numbers_where(source, name, is_met))
        for code, (name, is_met) in CONDITIONS.items()
    ]


def _values(source: Source) -> list[Query]:
    queries = []
    for code, (compute, traits) in VALUES.items():
        answer = [(row.number, Computed(compute(row.document))) for row in source.rows[:COMPLETE_ROWS]]
        queries.append(
            Query(source, f"select(i, {code}).where(i <= {COMPLETE_ROWS})", answer, traits=frozenset(traits))
        )
    return queries


def _without_single_meaning(source: Source) -> list[Query]:
    traits = frozenset({Trait.NO_SINGLE_MEANING})
    later = _numbers_where(source, "at", lambda at: instant(at) > NOON)
    next_day = _numbers_where(source, "day", lambda day: instant(day).date() >= NOON.date())
    day = "select(order.day).where(order.id == 1).scalar_subquery()"
    set_day = "update(orders).values(day=datetime.date(2027, 1, 2))"
    queries = [Query(source, f"select(i).where(p['at'] > {NOON!r})", later, traits=traits)]
    if not source.name.startswith("view."):
        for condition in (f"p['day'] >= {day}", "order.id == i, order.day <= p['day']"):
            queries.append(Query(source, f"select(i).where({condition})", next_day, write=set_day, traits=traits))
    return queries


def _others(source: Source) -> list[Query]:
    rows = source.rows[:COMPLETE_ROWS]
    complete = f".where(i <= {COMPLETE_ROWS})"
    length = LENGTH_OF_LIST.get(source.database, "json_array_length")
    lengths = [(row.number, len(row.document["tags"])) for row in rows]
    tags = f"q = select(i.label('i'), p['tags'].label('tags')){complete}.subquery()"
    total = sum(row.document["n"] + row.document["m"] for row in rows)
    names = [(row.document["name"],) for row in rows] + [(row.order["details"]["name"],) for row in source.rows]
    ours, theirs = f"select(p['name']){complete}", "select(order.details['name'])"
    return [
        Query(source, f"select(i, func.{length}(p['tags'])){complete}", lengths),
        Query(source, f"select(q.c.i, func.{length}(q.c.tags))", lengths, definitions=(tags,)),
        Query(source, f"select(func.sum(p['n']) + func.sum(p['m'])){complete}", [(Computed(total),)]),
        Query(source, f"union_all({ours}, {theirs})", names),
        Query(source, f"union_all({theirs}, {ours})", names),
    ]
