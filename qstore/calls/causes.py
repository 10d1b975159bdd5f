"""Why a call was cancelled. `end_calls` stores the cause in the localkv, and `Calls.why_cancelled` reads it."""

import json
from typing import Literal, NamedTuple

_SENTENCES = {
    "cancel": "The application or an operator has cancelled the call.",
    "dependency": "The call needed the success of {ref}, which was cancelled or has expired.",
    "workflow": "The workflow that had sent the call was cancelled.",
    "newer call": "A newer call with the same unique key has replaced the call.",
    "deletion": "The application or an operator has deleted or purged the call.",
}


class Cause(NamedTuple):
    """The cause of a cancellation. `ref` is the dependency, or the newer call if that is known. `str` is a sentence."""

    by: Literal["cancel", "dependency", "workflow", "newer call", "deletion"]
    ref: str | None = None

    def __str__(self) -> str:
        return _SENTENCES[self.by].format(ref=self.ref)

    def encode(self) -> bytes:
        """Return the value for `cause_key`."""
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, value: bytes) -> Cause | None:
        """Return the cause in a stored value, or None if this version cannot read it."""
        try:
            fields = json.loads(value)
            if fields["by"] not in _SENTENCES:
                return None
            ref = fields["ref"]
            return cls(fields["by"], ref and str(ref))
        except ValueError, TypeError, KeyError:
            return None


BY_CANCEL = Cause("cancel")
"""The cause of a cancelled call that has no `cause_key` in the localkv. So `cancel_all` need not store a cause."""


def cause_key(ref: str) -> str:
    """Return the key of the cause of a cancellation."""
    return f"qstore:cancelled:{ref}"
