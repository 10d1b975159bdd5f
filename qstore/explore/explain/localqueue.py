"""Explain what a message of a localqueue waits for."""

from qstore.backends.sql import Statement
from qstore.explore.durations import format_duration
from qstore.explore.explain.explanation import (
    Explanation,
    describe_missing,
    ending_delay,
    explain_dead_letter,
    fetch_row,
    time_until,
)
from qstore.explore.rows.columns import to_seconds
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.terms import Terms


def _queued(state: str) -> Statement:
    return Statement(f"""
    SELECT {state} AS state, receipt_handle, enqueued_at, visible_at, attempt,
      CASE WHEN visible_at <= :now THEN (SELECT count(*) FROM {{messages}} AS o WHERE o.visible_at <= :now
        AND (o.enqueued_at < m.enqueued_at OR o.enqueued_at = m.enqueued_at AND o.id < m.id)) END AS ahead
    FROM {{messages}} AS m WHERE id = :id
""")


def explain_queued(reader: Reader, terms: Terms, id: int) -> Explanation:
    """Explain what a message of a localqueue waits for."""
    now, row = fetch_row(reader, _queued(reader.queued_state()), id=id)
    if row is None and (dead := explain_dead_letter(reader, terms, "id", id, now)):
        return dead
    if row is None:
        sentence = describe_missing(terms, id, "it was acked or purged, or never sent")
        return Explanation("absent", sentence, {"id": id, "now": now})
    visible = to_seconds(row.visible_at, 1000)
    data = {
        "id": id,
        "now": now,
        "attempt": row.attempt,
        "enqueued_at": to_seconds(row.enqueued_at, 1000),
        "visible_at": visible,
        "ahead": int(row.ahead) if row.state == "ready" else None,
    }
    command = "" if row.state == "ready" else f"release PLACE {id} {reader.location.option}"
    advice, command = ending_delay(reader, id) if row.state == "delayed" else ("", command)
    until = time_until(row.visible_at, now, 1000)
    unavailable = f"is queued, and due at {until}" if terms.are_calls else f"cannot be received until {until}"
    match row.state:
        case "in flight":
            state = f"is running, with a lease until {until}" if terms.are_calls else unavailable
            sentence = (
                f"{state}: a worker has it (attempt {row.attempt!r}). If this worker no longer runs, release the"
                f" {terms.noun}. If you release it while the worker still runs, the {terms.noun} may be handled twice."
            )
        case "delayed" if row.receipt_handle is not None:
            sentence = (
                f"{unavailable}: it waits for its next attempt, because a worker gave it back after attempt"
                f" {row.attempt!r}. {advice}"
            )
        case "delayed" if terms.are_calls:
            sentence = f"{unavailable}. {advice}"
        case "delayed":
            sentence = f"is delayed until {until}. It was never received. {advice}"
        case _:
            older = f"{row.ahead:,} older {terms.noun}{'' if row.ahead == 1 else 's'}"
            turn = f"will be received after {older}" if row.ahead else "will be received next"
            sentence = f"has been ready for {format_duration(max(now - visible, 0))}, and {turn}."
            attempt = row.attempt if isinstance(row.attempt, int) else 0  # another program can store anything
            if attempt:
                sentence += f" It was received {attempt:,} {'time' if attempt == 1 else 'times'} and not acked."
    return Explanation(row.state, f"{terms.subject(id)} {sentence}", data, command)
