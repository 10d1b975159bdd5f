"""Keeps claims of large messages small. A claim that exceeds a time limit would otherwise fail again and again."""

from collections.abc import Sequence

from qstore.worker.message import Message

CLAIM_BYTES = 8 * 2**20


def next_count(asked: int, claimed: Sequence[Message]) -> int:
    """Return the most messages for the next claim: twice as many as before, as far as they fit into `CLAIM_BYTES`.

    `asked`: the most messages of the last claim. `claimed`: what that claim has found. Its largest message counts.
    """
    largest = max([len(message.data or b"") for message in claimed])
    return max(1, min(2 * asked, CLAIM_BYTES // max(1, largest)))
