"""Add what is known about a call to the explanation of its message: its deadline, or how it has ended."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace

from qstore.explore.browse import listing
from qstore.explore.durations import format_duration, format_time
from qstore.explore.explain.explanation import Explanation, time_until
from qstore.explore.rows.reading import Reader


def with_call(reader: Reader, found: Explanation) -> Explanation:
    """Return the explanation of a message with more sentences and data. Its state stays the same."""
    id = found.data.get("id", found.data.get("seq"))
    if id is None or (deadline := _deadline(reader, id)) is None:
        return found
    now = found.data["now"]
    if deadline > now:
        sentence = f"No attempt of message {id} starts after its deadline: {time_until(deadline, now)}."
    else:
        then = "it gets no further attempt" if found.state == "in flight" else "it expires when a worker meets it"
        passed = f"{format_time(deadline)}, {format_duration(now - deadline)} ago"
        sentence = f"The deadline of message {id} has passed ({passed}), so {then}."
    return replace(found, sentence=f"{found.sentence} {sentence}", data={**found.data, "expires_at": deadline})


def _deadline(reader: Reader, id: int) -> float | None:
    message = listing.message(reader, id)
    with suppress(ValueError, RecursionError, OverflowError):
        fields = json.loads(message["payload"]) if message else None
        if isinstance(fields, dict) and "kind" in fields and type(fields.get("expires_at")) in (int, float):
            return float(fields["expires_at"])
    return None
