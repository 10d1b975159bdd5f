"""Orders, charges, balances and the stores of qstore."""

# mypy: disable-error-code="attr-defined"
import sqlalchemy as sa
from alembic import op

import qstore.alembic_operations  # noqa: F401  registers op.create_qstore

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Go to this revision."""
    op.create_qstore("localkv.v1", "activity.v1.1", prefix="qstore_")
    op.create_qstore("transport.v1.2", prefix="qstore_orders_")
    op.create_qstore("localqueue.v1.2", prefix="qstore_reports_")
    op.create_table(
        "orders",
        sa.Column("id", sa.String(), nullable=False),
        sa.Column("customer", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_table(
        "charges",
        sa.Column("id", sa.Integer(), nullable=False),
        sa.Column("order_id", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.ForeignKeyConstraint(["order_id"], ["orders.id"]),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index(op.f("ix_charges_order_id"), "charges", ["order_id"])
    op.create_table(
        "balances",
        sa.Column("id", sa.Integer(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )


def downgrade() -> None:
    """Go back to the one before."""
    op.drop_qstore("transport.v1.2", prefix="qstore_orders_", check_only=True)
    op.drop_qstore("localkv.v1", "activity.v1.1", prefix="qstore_", check_only=True)
    op.drop_qstore("localqueue.v1.2", prefix="qstore_reports_")
    op.drop_qstore("transport.v1.2", prefix="qstore_orders_")
    op.drop_qstore("localkv.v1", "activity.v1.1", prefix="qstore_")
    op.drop_table("balances")
    op.drop_index(op.f("ix_charges_order_id"), table_name="charges")
    op.drop_table("charges")
    op.drop_table("orders")
