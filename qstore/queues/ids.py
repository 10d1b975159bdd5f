"""The ids of messages: `seq` in the transport, `id` in the localqueue."""

import json
from collections.abc import Iterable, Sequence

from qstore.backends.database.dialect import Dialect
from qstore.backends.sql import Statement
from qstore.common.validation import HIGHEST_INTEGER, check_int, check_list

LOWEST_ID = -HIGHEST_INTEGER - 1
"""qstore's ids begin at 1, but another program can write any integer of 64 bits."""

IN_LIST = "IN (SELECT value FROM json_each(:ids))"
"""An IN clause for SQLite with the ids that `listed` binds, so that scattered ids need only one statement."""


def is_transport(key: str) -> bool:
    """Whether the queue whose ids are in the column `key` is a transport, which has groups and counts in seconds."""
    return key == "seq"


def is_localqueue(key: str) -> bool:
    """Whether the queue whose ids are in the column `key` is a localqueue, which counts in milliseconds."""
    return key == "id"


def check_id(field: str, id: int) -> int:
    """Check the id of a message. `field`: the name of the argument, for the error."""
    return check_int(field, id, at_least=LOWEST_ID, at_most=HIGHEST_INTEGER)


def check_ids(field: str, ids: Iterable[int] | None) -> list[int] | None:
    """Check the ids of dead letters. None stands for all of them."""
    return None if ids is None else [check_id(field, id) for id in check_list(f"{field}s", ids, f"{field}s")]


def ranges(ids: Sequence[int] | None) -> list[tuple[int, int]]:
    """Return ids as bounds for BETWEEN, so that one statement works for some ids and for all (None)."""
    if ids is None:
        return [(LOWEST_ID, HIGHEST_INTEGER)]
    distinct = set(ids)
    firsts = sorted(id for id in distinct if id - 1 not in distinct)
    lasts = sorted(id for id in distinct if id + 1 not in distinct)
    return list(zip(firsts, lasts, strict=True))


def range_or_list(text: str) -> tuple[Statement, Statement]:
    """Return a statement for SQLite in two forms: `<chosen>` compares with `:first` and `:last`, or with a list."""
    return Statement(text.replace("<chosen>", "BETWEEN :first AND :last")), Statement(text.replace("<chosen>", IN_LIST))


def listed(ids: Sequence[int] | None) -> dict[str, object]:
    """Return the parameter of `IN_LIST` for some ids. For all (None), return the bounds of a range."""
    return {"first": LOWEST_ID, "last": HIGHEST_INTEGER} if ids is None else {"ids": json.dumps(list(ids))}


def chosen(ids: Sequence[int] | None) -> dict[str, object]:
    """Return the parameters of `is_chosen` for some ids, or for all (None)."""
    if ids is None:
        return {"ids": None, "first": LOWEST_ID, "last": HIGHEST_INTEGER}
    return {"ids": list(ids), "first": min(ids, default=0), "last": max(ids, default=0)}


def listed_in(sql: Dialect, ids: Sequence[int]) -> dict[str, object]:
    """Return the parameters of `Dialect.is_listed`."""
    return chosen(ids) if sql.has_arrays else listed(ids)
