"""Chooses the target revision of a migration from the format of a store and from its version table."""

from collections.abc import Mapping, Sequence
from types import ModuleType

from sqlalchemy import Connection

from qstore.backends.database.schema import correct_version_table, create_missing, create_tables, lost_revisions
from qstore.errors import InvalidInput
from qstore.formats import Format, Revision, newest, revisions_by_id, revisions_up_to
from qstore.formats.naming import Naming
from qstore.migrate.parts import revision_to_create
lazy from qstore.migrate import runner


def upgrade_stores(
    connection: Connection, naming: Naming, stores: Sequence[str], to: Revision | None, wanted: Mapping[str, Format]
) -> None:
    """Upgrade stores to the revision `to`, or else to the newest revision of the format that each store has.

    `wanted` has the formats for the stores that do not exist yet.
    """
    behind = []
    for store in stores:
        state = correct_version_table(connection, naming, store)
        goal = to or (newest(store, state.format) if state.exists else revision_to_create(naming, store, wanted))
        if all(revision.format is not state.format for revision in revisions_up_to(goal)):
            raise InvalidInput(
                "to",
                f"the {store} has the later format {state.format.marker}. To return to {goal.id}, call"
                f" migrate.downgrade(to={goal.id!r}), or run `qstore migrate downgrade PLACE --to {goal.id}`",
            )
        if state.revision != goal.id:
            behind.append(goal)
        if state.revision in revisions_by_id() and not state.is_up_to_date:
            create_missing(connection, naming, store)
            create_tables(connection, naming, lost_revisions(state))
    if behind:
        load_runner().upgrade(connection, naming, behind)


def prepare_downgrade(connection: Connection, naming: Naming, goal: Revision) -> None:
    """Make sure that the version table has the store's current revision, so that Alembic can undo it.

    A store in a later format may have no recorded revision, and then gets one. For other stores without a recorded
    revision, raise InvalidInput.
    """
    state = correct_version_table(connection, naming, goal.store)
    if state.revision is not None:
        return
    if newest(goal.store, state.format) in revisions_up_to(newest(goal.store, goal.format)):
        raise InvalidInput(
            "to",
            f"{naming.version_table} has no revision of the {goal.store}. If your application's revisions have"
            " created it, use `alembic downgrade`",
        )
    upgrade_stores(connection, naming, [goal.store], None, {})


def load_runner() -> ModuleType:
    """Import the module that runs revisions."""
    return runner
