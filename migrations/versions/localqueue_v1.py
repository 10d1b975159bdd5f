"""localqueue.v1: the queue with a visibility timeout.

The tables are defined in `qstore/formats/`: in `localqueue.py` for SQLite, in `postgresql.py` and in `mysql.py`.
"""

from qstore.formats import LOCALQUEUE
from qstore.migrate.steps import Migration, step

revision = "localqueue.v1"
down_revision = None
branch_labels = ("localqueue",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create the missing tables, indexes and triggers of the localqueue."""
    migration.complete(LOCALQUEUE)


@step
def downgrade(migration: Migration) -> None:
    """Drop the store. Without `drop_data`, a native file keeps the format's own tables and the dead letters."""
    migration.drop_store(LOCALQUEUE)
