"""The results of reads of the key-value store."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class KeyEntry:
    """The value of a key, with its expiry and its version."""

    value: bytes
    expires_at: int | None
    """The expiry in epoch milliseconds. None if the key never expires."""
    version: str | None
    """The token for `if_version`. Each write of the key changes it. None in the format `localkv.v1`."""


@dataclass(frozen=True, slots=True)
class ScanPage:
    """One page of a scan, sorted by the bytes of the keys. `next_cursor` is None on the last page."""

    items: list[tuple[str, bytes]]
    next_cursor: str | None
