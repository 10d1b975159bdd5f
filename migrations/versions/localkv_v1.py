"""localkv.v1: the key-value store."""

from qstore.formats import LOCALKV
from qstore.migrate.steps import Migration, step

revision = "localkv.v1"
down_revision = None
branch_labels = ("localkv",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create what is missing."""
    migration.complete(LOCALKV)


@step
def downgrade(migration: Migration) -> None:
    """Drop the side tables, and the format's own tables where they are not kept."""
    migration.drop_store(LOCALKV)
