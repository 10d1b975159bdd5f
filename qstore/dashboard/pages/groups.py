"""Decides which groups a page hides. The group of a call is often one of its arguments."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from qstore.calls.records import CallStatus
from qstore.dashboard.masking import reveals_secret
from qstore.dashboard.request_context import RequestContext
from qstore.errors import short_repr
from qstore.explore.browse import listing
from qstore.explore.rows.reading import Reader


def hides_group(context: RequestContext, queue: str, message: Mapping[str, Any]) -> bool:
    """Whether the group of a message from `browse.message` is hidden."""
    if not message["group_id"]:
        return False
    return context.hides_groups(queue) or reveals_secret(message["group_id"], message["payload"])


def hides_group_of_call(context: RequestContext, call: CallStatus) -> bool:
    """Whether the group of a call is hidden. It can be one of the arguments that were not kept."""
    if call.group is None:
        return False
    if context.hides_groups(call.queue) or call.arguments is None:
        return True
    return reveals_secret(call.group, json.dumps(call.arguments))


def with_hidden_groups(context: RequestContext, queue: str, rows: Sequence[Mapping[str, Any]]) -> set[int]:
    """Return the ids of the rows of a list whose groups are hidden."""
    # A list has only the start of each payload. So with long payloads, a page can exceed its budget of 12 statements.
    cut = [row["id"] for row in rows if row["group_id"] and row["size"] > len(row["payload"])]
    whole = {}
    if cut and not context.hides_groups(queue):
        whole = listing.payloads(Reader(context.view.place(queue)), cut)
    messages = ({**row, "payload": whole.get(row["id"], row["payload"])} for row in rows)
    return {message["id"] for message in messages if hides_group(context, queue, message)}


def without_group(sentence: str, group: str) -> str:
    """Remove a group from an explanation or a finding, which quote it after the word "group"."""
    for quoted in (repr(group), short_repr(group)):
        for word in ("Group", "group"):
            sentence = sentence.replace(f"{word} {quoted}", f"{word} (hidden)")
    return sentence
