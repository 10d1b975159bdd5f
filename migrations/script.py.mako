"""${message}"""

from qstore.migrate.steps import Migration, step

revision = ${repr(up_revision)}
down_revision = ${repr(down_revision)}
branch_labels = ${repr(branch_labels)}
depends_on = ${repr(depends_on)}


@step
def upgrade(migration: Migration) -> None:
    """Create the tables that this revision has in the store's list, in `qstore.formats`."""
    migration.create_tables(revision)


@step
def downgrade(migration: Migration) -> None:
    """Drop them."""
    migration.drop_tables(revision)
