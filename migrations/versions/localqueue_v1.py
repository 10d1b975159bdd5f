"""localqueue.v1: the queue with a visibility timeout."""

from qstore.formats import LOCALQUEUE
from qstore.migrate.steps import Migration, step

revision = "localqueue.v1"
down_revision = None
branch_labels = ("localqueue",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create what is missing."""
    migration.complete(LOCALQUEUE)


@step
def downgrade(migration: Migration) -> None:
    """Drop the side tables, and the format's own tables where they are not kept."""
    migration.drop_store(LOCALQUEUE)
