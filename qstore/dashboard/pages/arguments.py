"""Read the arguments in the address of a page."""

import re

from werkzeug.exceptions import NotFound

from qstore.dashboard.reasons import FILTERS
from qstore.dashboard.request_context import RequestContext
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr


def required(context: RequestContext, name: str) -> str:
    """Return an argument that the page needs."""
    if name not in context.args:
        raise InvalidInput(name, "expected this argument in the address, found none")
    return context.args[name]


def integer(context: RequestContext, name: str) -> int:
    """Return an argument that must be a whole number."""
    if not re.fullmatch(r"-?[0-9]{1,19}", text := required(context, name)):
        raise InvalidInput(name, f"expected a whole number, found {short_repr(text)}")
    return int(text)


def after_id(context: RequestContext) -> int | None:
    """Return the id after which a list continues."""
    return integer(context, "after") if "after" in context.args else None


def chosen_queue(context: RequestContext, name: str = "queue") -> StoreLocation:
    """Return the queue that an argument names."""
    wanted = required(context, name)
    for location in context.view.places:
        if location.kind.is_queue and location.name == wanted:
            return location
    raise NotFound(f"There is no queue {short_repr(wanted)}. The overview lists all queues.")


def given_filters(context: RequestContext) -> dict[str, str]:
    """Return the filters of dead letters as the address has them, to pass them on."""
    return {name: context.args[name] for name in FILTERS if name in context.args}
