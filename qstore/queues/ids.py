"""The ids of messages: `seq` in the transport, `id` in the localqueue."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from qstore.validation import HIGHEST_INTEGER, check_int, check_list


def check_id(field: str, id: int) -> int:
    """Check the id of a message. `field`: its name in the queue."""
    return check_int(field, id, at_least=-HIGHEST_INTEGER, at_most=HIGHEST_INTEGER)


def check_ids(field: str, ids: Iterable[int] | None) -> list[int] | None:
    """Check the ids of dead letters. None stands for all of them."""
    return None if ids is None else [check_id(field, id) for id in check_list(f"{field}s", ids, f"{field}s")]


def ranges(ids: Sequence[int] | None) -> list[tuple[int, int]]:
    """Return ids as bounds for BETWEEN, so that one statement works for some ids and for all (None)."""
    return [(-HIGHEST_INTEGER, HIGHEST_INTEGER)] if ids is None else [(id, id) for id in dict.fromkeys(ids)]
