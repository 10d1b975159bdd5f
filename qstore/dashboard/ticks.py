"""The calls that an operator has ticked in a list, as forms and addresses name them."""

from __future__ import annotations

from qstore.calls.records import parse_ref
from qstore.errors import InvalidInput, short_repr
from qstore.explore.effects import Action

TICKED = "ticked"
"""The name of each box. A browser sends this field once for each tick, and the site joins the refs with commas."""

ON_TICKED: dict[str, Action] = {"retry-ticked": "retry", "cancel-ticked": "cancel"}
"""Maps each action on ticked calls to what it does to a call."""

MOST_TICKED = 100
"""The most calls of one action. No list shows more on one page."""


def ticked_refs(text: str) -> list[str]:
    """Return the refs in the field `ticked`, each once."""
    refs = list(dict.fromkeys(text.split(","))) if text else []
    if len(refs) > MOST_TICKED:
        raise InvalidInput(
            TICKED,
            f"expected at most {MOST_TICKED} calls, found {len(refs):,}. For more, act on all that match a search",
        )
    for ref in refs:
        if parse_ref(ref) is None:
            raise InvalidInput(TICKED, f"expected a ref such as default:41, found {short_repr(ref)}")
    return refs
