"""localkv.v1: the key-value store.

The tables are defined in `qstore/formats/`: in `localkv.py` for SQLite, in `postgresql.py` and in `mysql.py`.
"""

from qstore.formats import LOCALKV
from qstore.migrate.steps import Migration, step

revision = "localkv.v1"
down_revision = None
branch_labels = ("localkv",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create the missing tables and indexes of the localkv."""
    migration.complete(LOCALKV)


@step
def downgrade(migration: Migration) -> None:
    """Drop the store. Without `drop_data`, a native file keeps the format's own tables."""
    migration.drop_store(LOCALKV)
