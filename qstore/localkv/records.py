"""The result of a scan of the key-value store."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ScanPage:
    """One page of a scan, sorted by the bytes of the keys. `next_cursor` is None on the last page."""

    items: list[tuple[str, bytes]]
    next_cursor: str | None
