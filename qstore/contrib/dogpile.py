"""The back end `qstore` of dogpile.cache. It needs the extra `dogpile`."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast, override
from weakref import finalize

from dogpile.cache.api import (
    NO_VALUE,
    BytesBackend,
    CacheMutex,
    CantDeserializeException,
    Deserializer,
    SerializedReturnType,
)

from qstore.contrib.keyspace import Keyspace
from qstore.contrib.pickles import OUTDATED, note_outdated
from qstore.errors import InvalidInput, LockLost, StoreBusy, short_repr
from qstore.localkv import LocalKvRepository, Lock
from qstore.localkv.arguments import DOGPILE_PREFIX, check_ttl
from qstore.localkv.lock_state import LOCK_PREFIX, let_expire, log
from qstore.localkv.locks import ValueLock

_LOCK_TTL = 30

_KEYSPACE_OPTIONS = ("url", "localkv", "pooled", "durability", "hash_keys")


def _unpickle(value: bytes) -> Any:
    deserialize = cast(Deserializer, BytesBackend.deserializer)
    try:
        return deserialize(value)
    except OUTDATED as error:
        note_outdated(error)
        raise CantDeserializeException from error


def _parse_size(name: str, size: int | str) -> int:
    """Convert text, as from a configuration file, to a number. `Keyspace` checks the number."""
    if not isinstance(size, str):
        return size
    if not size.isdecimal():
        raise InvalidInput(name, f"expected a whole number without a unit, found {short_repr(size)}")
    return int(size)


class QstoreBackend(BytesBackend):
    """The back end `qstore` of dogpile.cache.

    Its `arguments` are `url` or `localkv`, `ttl`, `max_size`, `distributed_lock`, `prefix`, `hash_keys`, `pool_size`,
    `pooled` and `durability`.
    """

    deserializer = staticmethod(_unpickle)

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        # dogpile.cache requires that a back end ignores unknown arguments.
        options = {name: arguments[name] for name in _KEYSPACE_OPTIONS if name in arguments}
        for name in "pool_size", "max_size":
            if arguments.get(name) is not None:
                options[name] = _parse_size(name, arguments[name])
        self._keys = Keyspace(prefix=arguments.get("prefix", DOGPILE_PREFIX), **options)
        self._ttl = arguments.get("ttl") or None  # in the other back ends, 0 also means no expiry
        check_ttl(self._ttl)
        self._has_distributed_lock = arguments.get("distributed_lock", True)

    @override
    def get_mutex(self, key: str) -> CacheMutex | None:
        if not self._has_distributed_lock:
            return None  # the region then locks within its process
        return _Mutex(self._keys.kv, self._keys.reserved_key("lock", key))  # hashed, because a key can have a token

    @override
    def get_serialized(self, key: str) -> SerializedReturnType:
        value = self._keys.kv.get(self._keys.key(key))
        return NO_VALUE if value is None else value

    @override
    def get_serialized_multi(self, keys: Iterable[str]) -> Sequence[SerializedReturnType]:
        return [NO_VALUE if value is None else value for value in self._keys.values(keys)]

    @override
    def set_serialized(self, key: str, value: bytes) -> None:
        self._keys.put(key, value, self._ttl)

    @override
    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self._keys.put_many(mapping, self._ttl)

    @override
    def delete(self, key: str) -> None:
        self._keys.kv.delete(self._keys.key(key))

    @override
    def delete_multi(self, keys: Iterable[str]) -> None:
        self._keys.kv.delete_many(map(self._keys.key, keys))


class _Mutex(CacheMutex):
    """Lets one process compute a value. The threads of a process share this object, and any of them can release it."""

    def __init__(self, kv: LocalKvRepository, name: str) -> None:
        self._kv = kv
        self._name = name
        self._acquired: list[Lock] = []
        """The oldest first. There are several only after a lock was lost."""
        finalize(self, let_expire, self._acquired)  # after an error, `get_or_create_multi` drops acquired mutexes

    @override
    def acquire(self, wait: bool = True) -> bool:
        lock = ValueLock(self._kv, self._name, _LOCK_TTL, wait=None if wait else 0)
        try:
            is_acquired = lock.acquire()
        except StoreBusy:
            if wait:
                raise
            return False  # the region returns the stale value
        if is_acquired:
            self._acquired.append(lock)
        return is_acquired

    @override
    def release(self) -> None:
        lock = self._acquired.pop(0)
        try:
            lock.release()
        except LockLost as lost:  # at worst, the value was computed twice
            log.warning("%s", lost)

    @override
    def locked(self) -> bool:
        return self._kv.exists(LOCK_PREFIX + self._name)
