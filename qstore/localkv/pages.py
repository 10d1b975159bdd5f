"""The pages of a scan. The format of the store decides what a cursor is."""

from __future__ import annotations

from qstore.backends.database.transaction import Transaction
from qstore.errors import InvalidInput
from qstore.localkv.interface import Items, LocalKvOperations
from qstore.localkv.records import ScanPage
from qstore.localkv.tokens import Position, make_cursor


def read_page(
    tx: Transaction, operations: LocalKvOperations, prefix: str, start: Position | None, limit: int
) -> ScanPage:
    """Return the page at a position, or the first one. InvalidInput if the position belongs to the other format."""
    is_v2 = isinstance(start, bytes)
    if start is not None and is_v2 != operations.has_versions(tx):
        expected, found = ("localkv.v1", "localkv.v2") if is_v2 else ("localkv.v2", "localkv.v1")
        raise InvalidInput(
            "cursor",
            f"expected a cursor of {expected}, which is the format of the store, found one of {found}. Start the scan"
            " again without a cursor",
        )
    offset = start if isinstance(start, int) else 0
    if isinstance(start, bytes):
        items = operations.scan_after(tx, prefix, start, limit + 1)
    else:
        items = operations.scan(tx, prefix, offset, limit + 1)
    if len(items) <= limit:
        return ScanPage(decode_keys(items), None)
    if is_v2 or (start is None and operations.has_versions(tx)):
        return ScanPage(decode_keys(items[:limit]), make_cursor(prefix, items[limit - 1][0]))
    return ScanPage(decode_keys(items[:limit]), str(offset + limit))


def decode_keys(items: Items) -> list[tuple[str, bytes]]:
    """Decode the keys. Omit keys that are not UTF-8: other programs wrote them, and no qstore call can use them."""
    try:
        return [(key.decode(), value) for key, value in items]
    except UnicodeDecodeError:
        return [(key.decode(), value) for key, value in items if key == key.decode(errors="ignore").encode()]
