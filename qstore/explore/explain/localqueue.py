"""Explain what a message of a localqueue waits for."""

from __future__ import annotations

from qstore.backends.sql import Statement
from qstore.explore.durations import format_duration
from qstore.explore.explain.explanation import Explanation, ending_delay, explain_dead_letter, fetch_row, time_until
from qstore.explore.rows.columns import to_seconds
from qstore.explore.rows.filters import check_id
from qstore.explore.rows.reading import Reader


def _queued(state: str) -> Statement:
    return Statement(f"""
    SELECT {state} AS state, receipt_handle, enqueued_at, visible_at, attempt,
      CASE WHEN visible_at <= :now THEN (SELECT count(*) FROM {{messages}} AS o WHERE o.visible_at <= :now
        AND (o.enqueued_at < m.enqueued_at OR o.enqueued_at = m.enqueued_at AND o.id < m.id)) END AS ahead
    FROM {{messages}} AS m WHERE id = :id
""")


def explain_queued(reader: Reader, id: int) -> Explanation:
    """Explain what a message of a localqueue waits for."""
    id = check_id("id", id)
    now, row = fetch_row(reader, _queued(reader.queued_state()), id=id)
    if row is None and (dead := explain_dead_letter(reader, "id", id, now)):
        return dead
    if row is None:
        sentence = f"Message {id} does not exist: it was acked or purged, or never sent."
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
    command = "" if row.state == "ready" else f"release PLACE {id} {reader.place.option}"
    advice, command = ending_delay(reader, id) if row.state == "delayed" else ("", command)
    match row.state:
        case "in flight":
            sentence = (
                f"cannot be received until {time_until(row.visible_at, now, 1000)}: a worker has it (attempt"
                f" {row.attempt!r}). If this worker no longer runs, release the message. If you release it while the"
                " worker still runs, the message may be handled twice."
            )
        case "delayed" if row.receipt_handle is not None:
            sentence = (
                f"cannot be received until {time_until(row.visible_at, now, 1000)}: it waits for its next attempt,"
                f" because a worker gave it back after attempt {row.attempt!r}. {advice}"
            )
        case "delayed":
            sentence = f"is delayed until {time_until(row.visible_at, now, 1000)}. It was never received. {advice}"
        case _:
            older = f"{row.ahead:,} older message{'' if row.ahead == 1 else 's'}"
            turn = f"will be received after {older}" if row.ahead else "will be received next"
            sentence = f"has been ready for {format_duration(max(now - visible, 0))}, and {turn}."
            attempt = row.attempt if isinstance(row.attempt, int) else 0  # another program can store anything
            if attempt:
                sentence += f" It was received {attempt:,} {'time' if attempt == 1 else 'times'} and not acked."
    return Explanation(row.state, f"Message {id} {sentence}", data, command)
