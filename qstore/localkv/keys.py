"""Deletes many keys of the localkv with one statement, each only if it has a given value."""

from __future__ import annotations

import json
from collections.abc import Sequence

from qstore.backends.sql import LIMIT_LOCK_WAIT, Statement
from qstore.localkv.repository import LocalKvRepository

_DELETE_IN_FILE = Statement("""
    DELETE FROM {kv} WHERE key IN (SELECT value FROM json_each(:keys))
       AND hex({kv}.value) || ' ' || key IN (SELECT value FROM json_each(:pairs))
""")

# Every writer locks keys in sorted order, which avoids deadlocks.
_DELETE_ON_SERVER = Statement(f"""
    DELETE FROM {{kv}} WHERE key = ANY (ARRAY(
      SELECT key FROM {{kv}} WHERE key = ANY (CAST(:keys AS text[])) AND {LIMIT_LOCK_WAIT}
         AND ((key, value) IN (SELECT * FROM unnest(CAST(:keys AS text[]), CAST(:values AS bytea[])))) IS TRUE
       ORDER BY key COLLATE "C" FOR UPDATE))
""")


def delete_keys(localkv: LocalKvRepository, items: Sequence[tuple[str, bytes]]) -> None:
    """Delete each key in `items` if it has the value beside it. A key can be listed with several values."""
    database, keys = localkv._database, [localkv._key(key) for key, _ in items]
    if len(items) == 1:  # the start of a unique call: the store's own statement is cheaper
        localkv.delete(keys[0], if_value=items[0][1])
    elif items and database.dialect == "postgresql":
        database.write(lambda tx: tx.change(_DELETE_ON_SERVER, keys=keys, values=[value for _, value in items]))
    elif items:
        pairs = [f"{value.hex().upper()} {key}" for key, value in items]
        database.write(lambda tx: tx.change(_DELETE_IN_FILE, keys=json.dumps(keys), pairs=json.dumps(pairs)))
