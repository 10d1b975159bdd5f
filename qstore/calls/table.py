"""Runs the statements of a table on both databases. `dialects` explains the words in angle brackets."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar

from qstore.activity.repository import ActivityRepository, AnyQueue
from qstore.backends.database.transaction import Row, Transaction

OF_CALL = "queue = CAST(:queue AS text) AND message_id = CAST(:id AS bigint)"
OF_CALLS = "queue = CAST(:queue AS text) AND message_id <among :ids>"


class Table:
    """A table whose rows belong to calls."""

    name: ClassVar[str]

    def __init__(self, activity: ActivityRepository) -> None:
        self._activity = activity

    def forget(self, queue: str, ids: Sequence[int]) -> None:
        """Delete the rows of some calls. A row that another transaction has locked is left to `orphans`."""
        rows = f"SELECT <row id> FROM {{{self.name}}} WHERE {OF_CALLS} <skip locked>"
        self._change(f"DELETE FROM {{{self.name}}} WHERE <row id> <in> ({rows})", queue=queue, ids=ids)

    def orphans(self, queue: AnyQueue) -> list[int]:
        """Return calls that have rows, but are neither a message nor a dead letter of a queue."""
        gone = self._is_gone(queue, "t.message_id", "messages", "dead_letters")
        text = f"SELECT DISTINCT message_id FROM {{{self.name}}} AS t WHERE queue = CAST(:queue AS text) AND {gone}"
        return [id for (id,) in self._read(text, queue=queue._to_prune().name)]

    def _tables_of(self, queue: AnyQueue, *tables: str) -> tuple[str, list[str]]:
        """Return the column with a queue's ids, and the names of some of its tables."""
        _, names, key = queue._to_prune()
        names = replace(names.naming, schema=self._activity._context.names.naming.schema).of(names.store)
        return key, [names[table] for table in tables]

    def _is_gone(self, queue: AnyQueue, id: str, *tables: str) -> str:
        """Return a condition. For NOT EXISTS, PostgreSQL could read all messages."""
        key, names = self._tables_of(queue, *tables)
        return " AND ".join(f"(SELECT 1 FROM {name} AS m WHERE m.{key} = {id}) IS NULL" for name in names)

    def _read(self, text: str, **binds: Any) -> Sequence[Row]:
        return self._activity._database.read(lambda tx: tx.rows(self._activity._sql[text], **self._bound(tx, binds)))

    def _change(self, text: str, **binds: Any) -> int:
        return self._activity._database.write(lambda tx: tx.change(self._activity._sql[text], **self._bound(tx, binds)))

    def _returning(self, text: str, **binds: Any) -> Sequence[Row]:
        return self._activity._database.write(lambda tx: tx.rows(self._activity._sql[text], **self._bound(tx, binds)))

    def _bound(self, tx: Transaction, binds: dict[str, Any]) -> dict[str, Any]:
        if self._activity._sql.is_server:
            return binds | ({"ids": list(binds["ids"])} if "ids" in binds else {})
        return binds | {"now": tx.now()} | ({"ids": json.dumps(list(binds["ids"]))} if "ids" in binds else {})
