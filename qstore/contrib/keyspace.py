"""What the back ends share: they open the localkv at its first use, and keep their keys under a prefix."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from weakref import finalize

from qstore.backends import servers
from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import Target, of_store
from qstore.common.validation import check_text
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
        self._url = url or ""
        self._is_on_server = url is not None and servers.is_of_server(of_store(url, "localkv", "sqlite", pooled=pooled))
        self._pooled = pooled
        self._durability = durability
        self._kv = localkv
        self._opening = threading.Lock()

    @property
    def kv(self) -> LocalKvRepository:
        """The repository. This creates no table on a server, where autogenerate would then leave the table out."""
        if self._kv is not None:
            return self._kv
        with self._opening:
            if self._kv is None:
                self._kv = LocalKvRepository.open(
                    self._url, create=not self._is_on_server, pooled=self._pooled, durability=self._durability
                )
                finalize(self, self._kv.close)  # the libraries never close a back end
            return self._kv

    def key(self, key: object) -> str:
        """Return the stored key, which can also name a lock. A key that the localkv would refuse is hashed."""
        text = str(key)
        if not text.startswith(_HASHED):  # otherwise a visitor could name the entry of another key
            with suppress(InvalidInput):
                return check_text("key", self._prefix + text, at_most=LONGEST_NAME)
        return self._prefix + _HASHED + sha256(text.encode(errors="surrogatepass")).hexdigest()

    def values(self, keys: Iterable[object]) -> list[bytes | None]:
        """Return the value of each key, or None."""
        stored_keys = [self.key(key) for key in keys]
        found = self.kv.get_many(stored_keys)
        return [found.get(key) for key in stored_keys]

    def clear(self) -> int:
        """Delete all keys of this back end. Returns their number."""
        return self.kv.delete_prefix(self._prefix)
