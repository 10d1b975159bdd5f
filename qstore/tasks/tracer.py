"""Where `qstore.tracing` adds its spans."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any


class Tracer:
    """Surrounds each send and each delivery. This class does nothing."""

    def sending(
        self,
        queue: str,  # noqa: ARG002  for subclasses
        kind: str,  # noqa: ARG002  for subclasses
        headers: dict[str, Any],  # noqa: ARG002  for subclasses
        *,
        is_delayed: bool,  # noqa: ARG002  for subclasses
    ) -> AbstractContextManager[list[Any]]:
        """Surround a send. This can add headers. The sender adds each `Sent` to the list."""
        return nullcontext([])

    def processing(self, message: Any) -> AbstractContextManager[object]:  # noqa: ARG002  the same
        """Surround the call and the commit for a `CurrentMessage`."""
        return nullcontext()
