"""What the back ends share: they open the localkv at its first use, and keep their keys under a prefix."""

from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache

from qstore.backends.sqlite.file import Durability
from qstore.backends.urls import Target
from qstore.common.validation import Seconds, check_int, check_text
from qstore.contrib.shared_stores import POOL_SIZE, LazyStore, store_at
from qstore.errors import InvalidInput, InvalidType
from qstore.localkv import LocalKvRepository, batches
from qstore.localkv.arguments import OWN_PREFIX
from qstore.localkv.caches.eviction import bound_of, log
from qstore.localkv.caches.layout import HASHED, digest
from qstore.localkv.lock_state import LONGEST_NAME
from qstore.localkv.repository import table_of
from qstore.repository.connections import joins_transaction
from qstore.repository.sequences import in_sequence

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
        max_size: int | None = None,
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
        if max_size is not None and localkv is not None and joins_transaction(localkv):
            raise InvalidInput(
                "localkv",
                "expected a repository on an engine for max_size, found one on a session or connection, which would"
                " keep evicted entries locked until its commit",
            )
        self._bound = bound_of(prefix, max_size)
        self._hashes_all = hash_keys or max_size is not None
        self._max_size = max_size
        self._must_compare_bounds = self._hashes_all  # no bound evicts unhashed keys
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
        looks_hashed = text.startswith(HASHED)  # as it is, it could name the entry of another key
        if not self._hashes_all and not looks_hashed:
            with suppress(InvalidInput):
                return check_text("key", self._prefix + text, at_most=LONGEST_NAME)
        return self._prefix + HASHED + digest(text)

    def reserved_key(self, kind: str, key: object) -> str:
        """Return the stored key for another kind of value. No result of the method `key` equals it."""
        return f"{self._prefix}{HASHED}{kind}:{digest(str(key))}"

    def values(self, keys: Iterable[object]) -> list[bytes | None]:
        """Return the value of each key, or None."""
        stored_keys = [self.key(key) for key in keys]
        found = self.kv.get_many(stored_keys)
        return [found.get(key) for key in stored_keys]

    def put(self, key: object, value: bytes, ttl: Seconds | None) -> bool:
        """Set a cached value. Returns False, and deletes the old value, if the new one is too large for the bound."""
        if not self._fits(value):
            self.kv.delete(self.key(key))
            return False
        is_written = self.kv.put(self.key(key), value, ttl=ttl)
        self._make_room([len(value)])
        return is_written

    def add(self, key: object, value: bytes, ttl: Seconds | None) -> bool:
        """Set a cached value if the key has none. Returns whether it was set."""
        if not self._fits(value):
            return False
        is_written = self.kv.put(self.key(key), value, ttl=ttl, if_not_exists=True)
        if is_written:
            self._make_room([len(value)])
        return is_written

    def put_many(self, items: Mapping[str, bytes], ttl: Seconds | None) -> list[str]:
        """As `put`, for several keys. Returns the keys that were set."""
        fitting = {key: value for key, value in items.items() if self._fits(value)}
        if len(fitting) < len(items):
            self.kv.delete_many(map(self.key, items.keys() - fitting.keys()))
        self.kv.put_many({self.key(key): value for key, value in fitting.items()}, ttl=ttl)
        self._make_room(map(len, fitting.values()))
        return list(fitting)

    def increment(self, key: object, by: int) -> int:
        """Add to a cached number, and return the sum."""
        total = self.kv.increment(self.key(key), by)
        self._make_room([len(str(total))])
        return total

    def clear(self, spared: tuple[str, ...] = ()) -> int:
        """Delete the keys of this back end, except the stored keys with a `spared` prefix. Returns their number."""
        table = table_of(self.kv)
        return batches.delete_prefix(table.database, table.operations, self._prefix, spared)

    def _fits(self, value: bytes) -> bool:
        return self._bound is None or len(value) <= self._bound.largest_value(table_of(self.kv))

    def _make_room(self, sizes: Iterable[int]) -> None:
        if self._must_compare_bounds:  # only the opened store tells which table this is
            self._must_compare_bounds = False
            self._warn_of_another_bound()
        if self._bound is not None:
            in_sequence(self._bound.after_write(table_of(self.kv), sizes))

    def _warn_of_another_bound(self) -> None:
        max_sizes = _max_sizes_at(_location_of(self.kv), self._prefix)
        if self._max_size in max_sizes:
            return
        max_sizes.append(self._max_size)
        if max_sizes.index(self._max_size) == 1:  # a third bound causes no further warning
            log.warning(
                "two caches with the prefix %r have max_size=%s and max_size=%s, so the smaller bound evicts the"
                " entries of both. Give each cache its own prefix",
                self._prefix,
                max_sizes[0],
                self._max_size,
            )


def _location_of(kv: LocalKvRepository) -> Hashable:
    """Return a value that is equal for the repositories of one table, and keeps no engine alive."""
    database = table_of(kv).database
    schemas = database.engine.get_execution_options().get("schema_translate_map") or {}
    return database.engine.url, database.context.names, frozenset(schemas.items())


@lru_cache(maxsize=1000)
def _max_sizes_at(_location: Hashable, _prefix: str) -> list[int | None]:
    """Return the list in which this process collects the different bounds of a prefix."""
    return []
