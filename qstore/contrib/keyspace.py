"""What the back ends share: they open the localkv at its first use, and keep their keys under a prefix."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256

from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import Target
from qstore.common.validation import check_int, check_text
from qstore.contrib.shared_stores import POOL_SIZE, LazyStore, store_at
from qstore.errors import InvalidInput, InvalidType
from qstore.localkv import LocalKvRepository
from qstore.localkv.arguments import OWN_PREFIX
from qstore.localkv.lock_state import LONGEST_NAME

_HASHED = "sha256:"
_LONGEST_PREFIX = 200


class Keyspace:
    """The keys of one back end. The arguments are the options that each back end takes."""

    def __init__(
        self,
        *,
        prefix: str,
        url: Target | None = None,
        localkv: LocalKvRepository | None = None,
        pooled: bool = False,
        durability: Durability = "normal",
        pool_size: int = POOL_SIZE,
        hash_keys: bool = False,
    ) -> None:
        if (url is None) == (localkv is None):
            found = "neither" if url is None else "both"
            raise InvalidInput(
                "url",
                f"expected the option url or localkv, found {found}. Flask-Caching takes the URL as CACHE_QSTORE_URL,"
                " Flask-Limiter in storage_options, and dogpile.cache in arguments",
            )
        if localkv is not None and not isinstance(localkv, LocalKvRepository):
            raise InvalidType.of("localkv", localkv, "a sync LocalKvRepository")
        self._prefix = check_text("prefix", prefix, at_most=_LONGEST_PREFIX)
        if prefix.startswith(OWN_PREFIX):
            raise InvalidInput(
                "prefix", f"expected one that does not begin with {OWN_PREFIX}, which qstore uses itself"
            )
        self._hashes_all = hash_keys
        pool_size = check_int("pool_size", pool_size, at_least=1)
        self._store: LocalKvRepository | LazyStore
        if localkv is None:
            self._store = store_at(url or "", durability, pool_size, pooled=pooled)
        else:
            self._store = localkv

    @property
    def kv(self) -> LocalKvRepository:
        """The repository, which the first use opens."""
        return self._store.kv if isinstance(self._store, LazyStore) else self._store

    def key(self, key: object) -> str:
        """Return the stored key, which can also name a lock. A key that the localkv would refuse is hashed."""
        text = str(key)
        looks_hashed = text.startswith(_HASHED)  # as it is, it could name the entry of another key
        if not self._hashes_all and not looks_hashed:
            with suppress(InvalidInput):
                return check_text("key", self._prefix + text, at_most=LONGEST_NAME)
        return self._prefix + _HASHED + _digest(text)

    def reserved_key(self, kind: str, key: object) -> str:
        """Return the stored key for another kind of value. No result of the method `key` equals it."""
        return f"{self._prefix}{_HASHED}{kind}:{_digest(str(key))}"

    def values(self, keys: Iterable[object]) -> list[bytes | None]:
        """Return the value of each key, or None."""
        stored_keys = [self.key(key) for key in keys]
        found = self.kv.get_many(stored_keys)
        return [found.get(key) for key in stored_keys]

    def clear(self) -> int:
        """Delete all keys of this back end. Returns their number."""
        return self.kv.delete_prefix(self._prefix)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()
