"""transport.v1: the FIFO queue in which one message of a group is in flight at a time.

The tables are defined in `qstore/formats/`: in `transport.py` for SQLite, in `postgresql.py` and in `mysql.py`.
"""

from qstore.formats import TRANSPORT
from qstore.migrate.steps import Migration, step

revision = "transport.v1"
down_revision = None
branch_labels = ("transport",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create the missing tables, indexes and triggers of the transport."""
    migration.complete(TRANSPORT)


@step
def downgrade(migration: Migration) -> None:
    """Drop the store. Without `drop_data`, a native file keeps the format's own tables and the dead letters."""
    migration.drop_store(TRANSPORT)
