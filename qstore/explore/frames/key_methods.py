"""The methods of a view that show what a localkv holds."""

from abc import ABC, abstractmethod
from typing import Any

from qstore.explore import frames
from qstore.explore.frames import Library
from qstore.explore.rows import key_usage
from qstore.explore.rows.reading import Reader
from qstore.stores import LOCALKV


class KeyMethods(ABC):
    """The part of `View` that summarizes keys. It needs pandas or polars."""

    def prefixes(self, prefix: str = "", limit: int | None = None, *, library: Library | None = None) -> Any:
        """Return what fills the localkv as a data frame, with a row for each next part of the keys after `prefix`.

        A part ends with the first `:` or `/`, and Flask-Caching's `flask_cache_` is one part. The keys without a
        further part share the row that has `prefix` itself. The largest `size` comes first. This reads all keys with
        the prefix.

        The columns are `prefix`, `rows`, `size` (the bytes of the values), `expired` and `without_expiry` (numbers of
        keys). `rows` and `size` include the expired keys. With several localkvs, the first column is `store`.

        The keys that begin with `qstore:sent` have no expiry, but workers delete them once their call is gone.

        Args:
            prefix: Only the keys that start with this text. Pass a `prefix` of the result to see its next level.
            limit: The largest number of rows. By default, all.
            library: `"pandas"` or `"polars"`. By default, pandas if it is installed, otherwise polars.

        Raises:
            FormatError: The view has no localkv.

        Example:
            ```python
            tasks.stores.localkv(engine).put("page:/prices", b"<html>")
            print(view.prefixes(limit=10))
            print(view.prefixes("page:"))
            ```
        """
        localkvs = self._choose(LOCALKV.name, None)
        records = key_usage.largest_prefixes(localkvs, prefix, limit)
        return frames.of_records(key_usage.columns_for(localkvs, key_usage.PREFIXES), records, library)

    def locks(self, *, library: Library | None = None) -> Any:
        """Return the held locks of the localkv as a data frame, sorted by name.

        The columns are `name`, the owner's `host` and `pid`, and `expires_at`, which moves on while the owner lives. If
        the value of a lock's key names no owner, `host` and `pid` are missing. With several localkvs, the first column
        is `store`.

        Args:
            library: `"pandas"` or `"polars"`. By default, pandas if it is installed, otherwise polars.

        Raises:
            FormatError: The view has no localkv.

        Example:
            ```python
            with tasks.stores.localkv(engine).lock("import"):
                print(view.locks())
            ```
        """
        localkvs = self._choose(LOCALKV.name, None)
        records = key_usage.of_each(localkvs, key_usage.locks)
        return frames.of_records(key_usage.columns_for(localkvs, key_usage.LOCKS), records, library)

    def topics(self, *, library: Library | None = None) -> Any:
        """Return the topics of the localkv as a data frame, sorted by name.

        The columns are `name`, `last_id`, and the number of `entries` that have not expired, with their `size` in
        bytes. A topic stays listed for one to two days after its last entry. With several localkvs, the first column is
        `store`.

        Args:
            library: `"pandas"` or `"polars"`. By default, pandas if it is installed, otherwise polars.

        Raises:
            FormatError: The view has no localkv.

        Example:
            ```python
            tasks.stores.localkv(engine).topic("room:1", str).publish("Hello")
            print(view.topics())
            ```
        """
        localkvs = self._choose(LOCALKV.name, None)
        records = key_usage.of_each(localkvs, key_usage.topics)
        return frames.of_records(key_usage.columns_for(localkvs, key_usage.TOPICS), records, library)

    @abstractmethod
    def _choose(self, store: str | None, queue: str | None) -> list[Reader]:
        """Return the readers of one kind of store (None: all kinds), or of one queue. The list is never empty."""
