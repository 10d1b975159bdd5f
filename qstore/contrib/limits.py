"""The storage `qstore://` of `limits`, for Flask-Limiter and slowapi. It needs the extra `limits`."""

from __future__ import annotations

import time
from typing import Any

from limits.storage import Storage
from typing_extensions import override

from qstore.backends.database.errors import ERRORS
from qstore.contrib.keyspace import Keyspace
from qstore.errors import QstoreError


class QstoreStorage(Storage):
    """Counts in fixed windows. Takes the options `url`, `localkv`, `prefix`, `pooled` and `durability`."""

    STORAGE_SCHEME = ["qstore"]  # noqa: RUF012  the base class declares it so

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, prefix: str = "limits:", **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self._keys = Keyspace(prefix=prefix, **options)

    @property
    @override
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        return QstoreError, *ERRORS

    @override
    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._keys.kv.increment(self._keys.key(key), amount, ttl=expiry)

    @override
    def get(self, key: str) -> int:
        return int(self._keys.kv.get(self._keys.key(key)) or 0)

    @override
    def get_expiry(self, key: str) -> float:
        entry = self._keys.kv.get_entry(self._keys.key(key))
        if entry is None or entry.expires_at is None:
            return time.time()
        return entry.expires_at / 1000

    @override
    def check(self) -> bool:
        try:
            self._keys.kv.exists(self._keys.key("check"))
        except self.base_exceptions:
            return False
        return True

    @override
    def reset(self) -> int:
        return self._keys.clear()

    @override
    def clear(self, key: str) -> None:
        self._keys.kv.delete(self._keys.key(key))
