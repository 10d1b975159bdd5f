"""Alembic's environment for the stores: `alembic upgrade head`, which upgrades the branch of each store.

`-x data_dir=DIR` runs a command on the three files of a directory, `-x url=URL` on one file or on a server's database.
Without them, the command uses `sqlalchemy.url` of the configuration, or else its `data_dir`.
`-x prefix=` and `-x schema=` name the tables of mounted stores. `-x drop_data=yes` lets a downgrade delete rows. This
module does not configure logging. `alembic check` runs `qstore.migrate.check`.

Alembic sees the revision `localkv.v2` only if the command names it, or if the store has this format.
"""

import os
import re
from collections.abc import Iterable
from typing import Any

from alembic import context
from alembic.util import CommandError
from sqlalchemy import URL, Connection, create_engine

from qstore import migrate
from qstore.backends.database.ddl import commits_ddl
from qstore.backends.database.error_kinds import ERRORS
from qstore.backends.database.errors import in_one_line
from qstore.backends.database.inspection import StoreState, inspect_store
from qstore.backends.database.schema import correct_version_table, create_missing, create_tables, lost_revisions
from qstore.backends.engines import open_engine
from qstore.backends.files import store_in_file
from qstore.backends.servers import is_of_server
from qstore.backends.sqlite.private_files import create_private_file
from qstore.backends.sqlite.probe import on_turso
from qstore.backends.targets import read_file_name
from qstore.backends.urls import of_file
from qstore.common.passwords import hide_passwords
from qstore.compat.alembic import Step, info_of, plan_options, replace_revision_map, running_command, step_of
from qstore.errors import QstoreError
from qstore.formats import ACTIVITY, ALL_FORMATS, FORMATS, LOCALKV_V2
from qstore.formats.naming import SERVER, Naming
from qstore.migrate.activity import with_activity
from qstore.migrate.lock import run_locked
from qstore.migrate.renaming import add_prefix
from qstore.migrate.runner import all_revisions, drop_empty_version_table
from qstore.migrate.steps import Migration

ARGUMENTS = {"data_dir", "url", "prefix", "schema", "drop_data"}


def upgrade_all_branches(current: tuple[str, ...], _migration_context: object) -> list[Step]:
    """Return the steps of `upgrade heads`. Alembic refuses `head` if there are several branches."""
    missing = list(context.script.iterate_revisions("heads", current, implicit_base=True))
    return [step_of(context.script, each) for each in reversed(missing)]


class Command:
    """One call of the `alembic` command."""

    def __init__(self) -> None:
        self.given = context.get_x_argument(as_dictionary=True)
        if unknown := self.given.keys() - ARGUMENTS:
            names = hide_passwords(", ".join(sorted(unknown)))
            raise CommandError(f"-x {names} is unknown; known are {', '.join(sorted(ARGUMENTS))}")
        if self.given.get("drop_data", "yes") != "yes":
            raise CommandError("-x drop_data takes yes, or is left out")
        self.naming = Naming(self.given.get("prefix"), self.given.get("schema"))
        context.configure(dialect_name="sqlite")
        command = running_command(context.get_context())
        self.plan = command.plan
        self.writes = command.writes
        self.checks = command.name == "check"
        if not self.writes and not self.checks and not command.only_reads:
            raise CommandError("the mapped classes do not describe the whole schema: omit --autogenerate")
        destinations = command.destinations  # localkv@head or localkv.v1, for example
        if destinations == ("head",) and command.name == "upgrade":
            self.plan = upgrade_all_branches
        self.named = [store for store in FORMATS if any(re.match(rf"{store}[.@]", each) for each in destinations)]
        self.names_activity = any(re.match(rf"{ACTIVITY.store}[.@]", each) for each in destinations)
        if LOCALKV_V2.marker in (*destinations, command.starting_revision):
            replace_revision_map(context.script, all_revisions())
        self.corrected: dict[str | None, str | None] = {}  # revisions in the version table that a marker contradicts

    def run(self) -> None:
        """Run the command on each database, or print its SQL."""
        place = self.given if self.given.keys() & {"data_dir", "url"} else self.configured_place()
        if data_dir := place.get("data_dir"):
            data_dir = read_file_name(data_dir, "data_dir")
            for store in FORMATS:
                self.run_on(of_file(os.path.join(data_dir, f"{store}.sqlite")), [store], is_one_of_several=True)
        elif target := place.get("url"):
            url = of_file(target)
            if is_of_server(url) and self.naming.native:
                self.naming = SERVER
            self.run_on(url, [self.store_of(url)] if self.naming.native else list(FORMATS))
        elif context.is_offline_mode():
            self.migrate(self.with_activity_store(FORMATS), dialect_name="sqlite")
        else:
            raise CommandError(
                "name the database before the command: -x data_dir=DIR (three files) or -x url=URL (one)"
            )

    def configured_place(self) -> dict[str, str]:
        """Return the `url` or the `data_dir` of the configuration. A command that changes the database names it."""
        config = context.config
        is_online = not context.is_offline_mode()
        if url := config.get_main_option("sqlalchemy.url"):
            place = {"url": url}
            description = f"the database {hide_passwords(url)}"
        elif (data_dir := config.get_main_option("data_dir")) and is_online and self.naming.native:
            place = {"data_dir": data_dir}
            description = f"the directory {data_dir}"
        else:
            return {}
        if self.writes and is_online:
            config.print_stdout("Using %s", description)
        return place

    def store_of(self, url: URL) -> str:
        """Return the kind of store for a native file: from the command's revision, or else from the file."""
        if len(self.named) == 1:
            return self.named[0]
        path = url.database or ""
        if (store := store_in_file(path, turso=on_turso(url))) is None:
            raise CommandError(
                f"{path} is new, and a native file contains one store: upgrade localkv@head, for example."
                " For all stores in one file, pass -x prefix=qstore_"
            )
        return store

    def with_activity_store(self, stores: Iterable[str], *, in_file: bool = False) -> list[str]:
        """Add the activity store to stores with a queue, if they are in a native file or the command names it."""
        stores = list(stores)
        is_wanted = (self.names_activity or in_file) and any(ALL_FORMATS[store].is_queue for store in stores)
        return [*stores, ACTIVITY.store] if is_wanted else stores

    def run_on(self, url: URL, stores: Iterable[str], *, is_one_of_several: bool = False) -> None:
        """Run the command on one database."""
        path = url.database or ""
        if context.is_offline_mode():
            context.config.print_stdout("-- %s", path)
            self.migrate(
                self.with_activity_store(stores, in_file=self.naming.native), dialect_name=url.get_backend_name()
            )
            return
        if url.get_backend_name() == "sqlite" and not os.path.exists(path):
            if self.checks:
                raise CommandError(f"{path}: there is no file to check; `upgrade` creates it")
            if not self.writes or not any(step.info.is_migration for step in self.plan((), None)):
                context.config.print_stdout("%s: no file", path)
                return
            os.makedirs(os.path.dirname(path), exist_ok=True)
            create_private_file(url)
        if is_one_of_several and not self.writes and not self.checks:
            context.config.print_stdout("%s:", path)
        own = self.naming.native or is_of_server(url)
        engine = open_engine(url, read_only=not self.writes) if own else create_engine(url)
        try:
            if self.writes:
                run_locked(engine, self.naming, stores, lambda connection: self.write(connection, stores))
            else:
                with engine.connect() as connection:
                    self.read(connection, stores)
        finally:
            engine.dispose()

    def read(self, connection: Connection, stores: Iterable[str]) -> None:
        """Run a command that changes nothing."""
        for store in stores:
            state = inspect_store(connection, self.naming, store)  # refuses another application's database
            self.corrected[state.noted] = state.revision
            self.load_revisions_for(state)
        if not self.checks:
            self.migrate(stores, connection=connection, dont_mutate=True)
        elif problems := migrate.check(connection, naming=self.naming, stores=stores):
            raise CommandError("\n".join(problems))

    def write(self, connection: Connection, stores: Iterable[str]) -> None:
        """Run an upgrade, a downgrade or a stamp. Afterwards, make the tables and the version table agree."""
        stores = with_activity(connection, self.naming, self.with_activity_store(stores), by_default=True, create=True)
        for store in stores:
            if "prefix" not in self.given and self.naming == SERVER:
                add_prefix(connection, store)
            self.load_revisions_for(correct_version_table(connection, self.naming, store))
        self.migrate(stores, connection=connection)
        for store in stores:
            state = correct_version_table(connection, self.naming, store)  # a stamp changes no format
            has_other_side_tables = state.format.is_queue and state.revision == f"{store}.v1.1"
            if state.revision is not None and not has_other_side_tables:
                create_missing(connection, self.naming, store)
                create_tables(connection, self.naming, lost_revisions(state))
        drop_empty_version_table(connection, self.naming)

    def load_revisions_for(self, state: StoreState) -> None:
        """Let Alembic see the revision `localkv.v2` if the store has this format."""
        if state.format is LOCALKV_V2:
            replace_revision_map(context.script, all_revisions())

    def migrate(self, stores: Iterable[str], **options: Any) -> None:
        """Run the command's steps for these stores."""
        undone = set[str]()

        def steps(current: Any, migration_context: Any) -> list[Step]:
            if self.named and not self.names_activity and not set(self.named) & set(stores):
                return []  # Alembic would refuse to downgrade this file to the revision of another file
            planned = self.plan(tuple(self.corrected.get(each, each) for each in current), migration_context)
            chosen = [each for each in planned if info_of(each).up_revision_ids[0].partition(".")[0] in stores]
            chosen.sort(key=lambda each: info_of(each).up_revision_ids[0].startswith(ACTIVITY.store))  # after its queue
            undone.update(info_of(each).up_revision_ids[0] for each in chosen if not info_of(each).is_upgrade)
            if migration.connection is not None and commits_ddl(migration.connection.dialect):
                migration.rehearse_downgrade()
            return chosen

        context.configure(
            version_table=self.naming.version_table,
            version_table_schema=self.naming.schema,
            transactional_ddl=True,
            **plan_options(steps),
            **options,
        )
        migration = Migration(context.get_context(), self.naming, "drop_data" in self.given, undone)
        with context.begin_transaction():
            context.run_migrations(migration=migration)


try:
    Command().run()
except QstoreError as error:
    raise CommandError(str(error)) from error
except (OSError, *ERRORS) as error:
    raise CommandError(in_one_line(error)) from error
