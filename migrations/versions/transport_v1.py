"""transport.v1: the FIFO queue in which one message of a group is in flight at a time."""

from qstore.formats import TRANSPORT
from qstore.migrate.steps import Migration, step

revision = "transport.v1"
down_revision = None
branch_labels = ("transport",)
depends_on = None


@step
def upgrade(migration: Migration) -> None:
    """Create what is missing."""
    migration.complete(TRANSPORT)


@step
def downgrade(migration: Migration) -> None:
    """Drop the side tables, and the format's own tables where they are not kept."""
    migration.drop_store(TRANSPORT)
