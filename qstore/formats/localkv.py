"""`localkv.v1`: the key-value store."""

from qstore.formats import postgresql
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
    },
)

REVISIONS = (Revision("localkv.v1", LOCALKV),)
