"""Add what the activity store knows to the explanation of a message or group: failures, workers and the pause."""

from __future__ import annotations

from typing import Any

from qstore.errors import short_repr
from qstore.explore.activity.situation import Situation, read_situation
from qstore.explore.explain.explanation import CHECK_WORKERS, SEE_LOG, Explanation, to_seconds
from qstore.explore.rows.message_kinds import kind_of_message
from qstore.explore.rows.reading import Reader

_WAITS_FOR_A_WORKER = ("ready", "delayed")


def with_activity(reader: Reader, found: Explanation) -> Explanation:
    """Return the explanation with more sentences and data. Its state stays the same."""
    if (situation := read_situation(reader)) is None:
        return found
    id, state, until = _subject(found)
    if id is None:
        return found
    if state == "absent":
        return _with_success(situation, found, id)
    sentence, commands = found.sentence, found.command.splitlines()
    data: dict[str, Any] = {**found.data, "workers_alive": len(situation.alive)}
    if failure := situation.last_attempt(id):
        described = situation.describe_failure(failure, until if state == "delayed" else None)
        if state != "dead" or failure.error != found.data["reason"]:  # the sentence has the reason already
            sentence = f"{sentence.replace(SEE_LOG, '')} Message {id} {described}."
        data |= {"failures": failure.times, "error": failure.error, "failed_at": failure.ended_at}
    if state == "in flight" and (worker := situation.holder(id, found.data.get("holder"))):
        life = situation.describe_life(worker)
        sentence += f" The worker {life}." if "holder" in found.data else f" The last worker seen with it: {life}."
        data |= {"worker_id": worker.worker_id, "worker_is_alive": worker.is_alive, "worker_seen_at": worker.seen_at}
    if state in _WAITS_FOR_A_WORKER:
        known = situation.known_kinds
        if known is not None and (kind := kind_of_message(reader, id)) and kind not in known:
            sentence += f" No worker knows this kind, {short_repr(kind)}: start one that has imported its task."
            data["unknown_kind"] = kind
        elif state == "ready" and situation.pause is None:
            sentence = _with_workers(situation, sentence)
    if (pause := situation.pause) and state != "dead":
        sentence += f" The queue is {situation.describe_pause(pause)}: workers take no messages until you resume it."
        commands.append(f"resume PLACE {reader.place.option}")
        data |= {"paused_at": pause.paused_at, "pause_reason": pause.reason}
    if situation.alive or situation.pause:
        sentence = sentence.replace(CHECK_WORKERS, "")
    return Explanation(found.state, sentence, data, "\n".join(commands))


def _subject(found: Explanation) -> tuple[int | None, str, float | None]:
    """Return the message that has to move first, its state, and the time until which it is held."""
    data = found.data
    if "held" not in data:  # it is no group, and no message in one
        return data.get("id", data.get("seq")), found.state, data.get("visible_at")
    head = data["next"] if data["held"] is None else data["held"]
    return head, data.get("group_state", found.state), to_seconds(data["until"])


def _with_workers(situation: Situation, sentence: str) -> str:
    if alive := len(situation.alive):
        return f"{sentence} {alive:,} {'worker of this queue is' if alive == 1 else 'workers of this queue are'} alive."
    if not situation.workers and CHECK_WORKERS not in sentence:
        return sentence  # loops that call `claim` or `receive` themselves are never seen
    absence = situation.describe_absence()
    return f"{sentence.replace(CHECK_WORKERS, '')} {absence[0].upper()}{absence[1:]}.{CHECK_WORKERS}"


def _with_success(situation: Situation, found: Explanation, id: int) -> Explanation:
    if (success := situation.last_attempt(id, succeeded=True)) is None:
        return found
    sentence = (
        f"Message {id} of the queue {situation.queue} no longer exists: it succeeded {situation.ago(success.ended_at)}"
        f" ago{f', in the worker {success.worker_id!r}' if success.worker_id else ''}."
    )
    data = {**found.data, "succeeded_at": success.ended_at, "worker_id": success.worker_id}
    return Explanation(found.state, sentence, data)
