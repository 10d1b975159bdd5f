"""A back end for Flask-Caching. It needs the extra `flask-caching`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from cachelib.serializers import BaseSerializer, RedisSerializer
from flask import Flask
from flask_caching.backends.base import BaseCache
from typing_extensions import override

from qstore.contrib.keyspace import Keyspace

Timeout = int | timedelta | None


class QstoreCache(BaseCache):
    """Reads `CACHE_QSTORE_URL` and `CACHE_KEY_PREFIX`. `CACHE_OPTIONS` takes `localkv`, `pooled` and `durability`."""

    serializer: BaseSerializer = RedisSerializer()
    """Pickles all values but integers, whose digits `increment` can change."""

    def __init__(
        self,
        default_timeout: int = 300,
        ignore_delete_many_errors: bool = False,
        prefix: str = "flask_cache_",
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self._keys = Keyspace(prefix=prefix, **options)

    @classmethod
    @override
    def factory(cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> QstoreCache:
        options: dict[str, Any] = {"url": config.get("CACHE_QSTORE_URL")}
        if config.get("CACHE_KEY_PREFIX"):
            options["prefix"] = config["CACHE_KEY_PREFIX"]
        return cls(*args, **options | kwargs)

    @override
    def get(self, key: str) -> Any:
        return self._load(self._keys.kv.get(self._keys.key(key)))

    @override
    def get_many(self, *keys: str) -> list[Any]:
        return [self._load(value) for value in self._keys.values(keys)]

    @override
    def has(self, key: str) -> bool:
        return self._keys.kv.exists(self._keys.key(key))

    @override
    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return self._put(key, value, timeout, if_not_exists=False)

    @override
    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return self._put(key, value, timeout, if_not_exists=True)

    @override
    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[Any]:
        dumped = {key: self.serializer.dumps(value) for key, value in mapping.items()}
        items = {self._keys.key(key): value for key, value in dumped.items() if value is not None}
        self._keys.kv.put_many(items, ttl=self._ttl(timeout))
        return [key for key, value in dumped.items() if value is not None]

    @override
    def delete(self, key: str) -> bool:
        return self._keys.kv.delete(self._keys.key(key))

    @override
    def delete_many(self, *keys: str) -> list[Any]:
        self._keys.kv.delete_many(map(self._keys.key, keys))
        return list(keys)

    @override
    def clear(self) -> bool:
        self._keys.clear()
        return True

    @override
    def inc(self, key: str, delta: int = 1) -> int:
        return self._keys.kv.increment(self._keys.key(key), delta)

    @override
    def dec(self, key: str, delta: int = 1) -> int:
        return self.inc(key, -delta)

    def _put(self, key: str, value: Any, timeout: Timeout, *, if_not_exists: bool) -> bool:
        dumped = self.serializer.dumps(value)
        if dumped is None:  # the serializer has logged its error
            return False
        return self._keys.kv.put(self._keys.key(key), dumped, ttl=self._ttl(timeout), if_not_exists=if_not_exists)

    def _load(self, value: bytes | None) -> Any:
        return None if value is None else self.serializer.loads(value)

    def _ttl(self, timeout: Timeout) -> int | None:
        seconds = self._normalize_timeout(timeout)
        return None if seconds == 0 else max(seconds, 0)
