"""How the entries of a cache are stored: under hashed keys, and for `kv.cache` as JSON that can be compressed."""

import zlib
from hashlib import sha256

from qstore.common.validation import check_text
from qstore.errors import InvalidInput, short_repr

HASHED = "sha256:"
"""Stands between the prefix and the hash of a key."""

ENTRY_PATTERN = f"cache:%:{HASHED}%"
"""Matches the keys of all entries of `kv.cache` in SQL's LIKE."""

LONGEST_NAME = 200

COMPRESS_FROM = 1024

_ZLIB_HEADER = b"x\x01"
"""No JSON begins like this."""


def prefix_of(name: str) -> str:
    """Return the prefix of the cache with a name."""
    name = check_text("name", name, at_most=LONGEST_NAME)
    if f":{HASHED}" in f"{name}:":  # its keys would lie among those of another cache
        raise InvalidInput("name", f"expected a name without the part :sha256, found {short_repr(name)}")
    return f"cache:{name}:"


def digest(key: str) -> str:
    """Return the hash of any text."""
    return sha256(key.encode(errors="surrogatepass")).hexdigest()


def pack(json: bytes) -> bytes:
    """Return the stored form of a value."""
    if len(json) < COMPRESS_FROM:
        return json
    return min(json, zlib.compress(json, 1), key=len)


def unpack(stored: bytes, most: int) -> bytes:
    """Return the JSON of a stored value. Decompression stops after `most` bytes, and damaged data gives no bytes."""
    if not stored.startswith(_ZLIB_HEADER):
        return stored
    try:
        return zlib.decompressobj().decompress(stored, most)
    except zlib.error:
        return b""
