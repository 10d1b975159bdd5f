"""The tables in which qstore remembers calls that wait or have ended."""

from alembic import op

import qstore.alembic_operations  # noqa: F401  registers op.upgrade_qstore

revision = "0002"
down_revision = "0001"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Go to this revision."""
    op.upgrade_qstore("activity.v1.1", prefix="qstore_")  # type: ignore[attr-defined]  # registered by qstore


def downgrade() -> None:
    """Go back to the one before."""
    op.downgrade_qstore("activity.v1.1", prefix="qstore_")  # type: ignore[attr-defined]  # registered by qstore
