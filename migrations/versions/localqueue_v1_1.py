"""localqueue.v1.1: the side tables of the first release.

`qstore/formats/v1_1.py` names the tables.
"""

from qstore.formats import LOCALQUEUE
from qstore.migrate.steps import Migration, step

revision = "localqueue.v1.1"
down_revision = "localqueue.v1"
branch_labels = None
depends_on = None


@step
def upgrade(_migration: Migration) -> None:
    """Do nothing: the next revision would remove the side tables of the first release again."""


@step
def downgrade(migration: Migration) -> None:
    """Replace the side tables of the first release with those of localqueue.v1."""
    migration.leave_v1_1(LOCALQUEUE)
