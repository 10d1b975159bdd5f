"""Read the arguments in the address of a page."""

from __future__ import annotations

import re

from werkzeug.exceptions import NotFound

from qstore.dashboard.reasons import FILTERS
from qstore.dashboard.visit import Visit
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr


def required(visit: Visit, name: str) -> str:
    """Return an argument that the page needs."""
    if name not in visit.args:
        raise InvalidInput(name, "expected this argument in the address, found none")
    return visit.args[name]


def integer(visit: Visit, name: str) -> int:
    """Return an argument that must be a whole number."""
    if not re.fullmatch(r"-?[0-9]{1,19}", text := required(visit, name)):
        raise InvalidInput(name, f"expected a whole number, found {short_repr(text)}")
    return int(text)


def after_id(visit: Visit) -> int | None:
    """Return the id after which a list continues."""
    return integer(visit, "after") if "after" in visit.args else None


def chosen_queue(visit: Visit, name: str = "queue") -> StoreLocation:
    """Return the queue that an argument names."""
    wanted = required(visit, name)
    for place in visit.view.places:
        if place.kind.is_queue and place.name == wanted:
            return place
    raise NotFound(f"There is no queue {short_repr(wanted)}. The overview lists all queues.")


def given_filters(visit: Visit) -> dict[str, str]:
    """Return the filters of dead letters as the address has them, to pass them on."""
    return {name: visit.args[name] for name in FILTERS if name in visit.args}
