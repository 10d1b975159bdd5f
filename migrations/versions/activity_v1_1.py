"""activity.v1.1: the calls that have ended, and the arguments of an attempt's call.

`V1_1` in `qstore/formats/activity.py` defines the tables.
"""

from qstore.migrate.steps import Migration, optional_step

revision = "activity.v1.1"
down_revision = "activity.v1"
branch_labels = None
depends_on = None


@optional_step
def upgrade(migration: Migration) -> None:
    """Create the tables and columns that are missing."""
    migration.create_tables(revision)


@optional_step
def downgrade(migration: Migration) -> None:
    """Drop the tables and columns of this revision."""
    migration.drop_tables(revision)
