"""localkv.v2: a version for each key.

It changes the format, so it lies outside `versions`, where `alembic upgrade heads` would run it.

The tables are defined in `qstore/formats/`: in `localkv.py` for SQLite, in `postgresql.py` and in `mysql.py`.
"""

from qstore.migrate.key_versions import add_versions, drop_versions
from qstore.migrate.steps import Migration, step

revision = "localkv.v2"
down_revision = "localkv.v1"
branch_labels = None
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Give each key a random version, and change the marker."""
    add_versions(migration)


@step
def downgrade(migration: Migration) -> None:
    """Drop the versions, and change the marker. Keys, values and expiry stay."""
    drop_versions(migration)
