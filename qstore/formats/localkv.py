"""`localkv.v1` and `localkv.v2`: the key-value store. The second one has a version for each key."""

from qstore.formats import mysql, postgresql
from qstore.formats.format import META_TABLE, Format, Schema
from qstore.formats.revision import Revision

LOCALKV = Format(
    store="localkv",
    marker="localkv.v1",
    columns={"meta": ("key", "value"), "kv": ("key", "value", "expires_at")},
    schemas={
        "sqlite": Schema(
            tables=(
                META_TABLE,
                "INSERT OR IGNORE INTO {meta} (key, value) VALUES ('format', 'localkv.v1')",
                """\
CREATE TABLE IF NOT EXISTS {kv} (
key TEXT PRIMARY KEY,
value BLOB NOT NULL,
expires_at INTEGER -- unix epoch MILLISECONDS, NULL = no expiry
)""",
            )
        ),
        "postgresql": postgresql.LOCALKV,
        **mysql.for_both(mysql.LOCALKV),
    },
)

LOCALKV_V2 = Format(
    store="localkv",
    marker="localkv.v2",
    columns={"meta": ("key", "value"), "kv": ("key", "value", "expires_at", "version")},
    schemas={
        "sqlite": Schema(
            tables=(
                META_TABLE,
                "INSERT OR IGNORE INTO {meta} (key, value) VALUES ('format', 'localkv.v2')",
                """\
CREATE TABLE IF NOT EXISTS {kv} (
key TEXT PRIMARY KEY,
value BLOB NOT NULL,
expires_at INTEGER,
version TEXT NOT NULL
)""",
            )
        ),
        "postgresql": postgresql.LOCALKV_V2,
        **mysql.for_both(mysql.LOCALKV_V2),
    },
)

REVISIONS = (Revision("localkv.v1", LOCALKV), Revision("localkv.v2", LOCALKV_V2))
