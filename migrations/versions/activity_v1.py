"""activity.v1: attempts, totals, workers and pauses.

`qstore/formats/activity.py` defines the tables for SQLite and PostgreSQL, and `mysql.py` beside it for MySQL.
"""

from qstore.formats import ACTIVITY
from qstore.migrate.steps import Migration, optional_step

revision = "activity.v1"
down_revision = None
branch_labels = ("activity",)
depends_on = None


@optional_step
def upgrade(migration: Migration) -> None:
    """Create the missing tables and indexes of the activity store."""
    migration.complete(ACTIVITY)


@optional_step
def downgrade(migration: Migration) -> None:
    """Drop the tables. Without `drop_data`, a native file keeps them if they have rows."""
    migration.drop_store(ACTIVITY)
