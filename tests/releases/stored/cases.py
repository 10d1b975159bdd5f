"""What must hold for the stores that a release has written. Each case gets a copy of them.

    look            `qstore stats`, `doctor` and `migrate current` work before any upgrade, and change no row
    backup          `qstore export` works before any upgrade, and the imported stores behave like the original ones
    import          the file that the release has exported can be imported
    as before       the application starts as it did with the release. If its own Alembic revisions have created the
                    stores, it may generate and run one more
    upgrade         the application calls `migrate.upgrade`
    revision first  the application generates and runs a revision for its own tables before `migrate.upgrade`
    history         the application's Alembic revisions still create working stores in an empty database

After a start or an upgrade, all rows are the same, messages are delivered in the right order, `migrate.check` finds
nothing, and the tables, columns, indexes and triggers have the same names as in a new store.
"""

import json
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from tests.releases.in_process import succeed
from tests.releases.stored.application import Application
from tests.releases.stored.calls import WithCalls
from tests.releases.stored.contents import expect
from tests.releases.stored.features import NamedQueues, Shop
from tests.releases.stored.pauses import WithPauses
from tests.releases.stored.undos import WithUndos
from tests.releases.stored.ways import Way
from tests.releases.stored.workflows import WithWorkflows


def application_class(way: Way) -> type[Application]:
    classes = {
        "named queues": NamedQueues,
        "tasks": Shop,
        "calls": WithCalls,
        "workflows": WithWorkflows,
        "undos": WithUndos,
        "pauses": WithPauses,
    }
    return classes[way.feature] if way.feature else Application


class Cases:
    """What must hold for the stores that a release has written in one way."""

    def __init__(self, way: Way, directory: Path, server: str, written: dict[str, Any]) -> None:
        self.way, self.directory, self.server = way, directory, server
        self.name, self.stored, self.rows = written["name"], written["stored"], written["rows"]
        self.closing = ExitStack()

    def all(self) -> dict[str, Callable[[], None]]:
        if self.way.method == "export":
            file = self.directory / self.name / "export.jsonl"
            return {f"import to {to}": partial(self.restore, file, to) for to in ("files", "postgresql")}
        cases: dict[str, Callable[[], None]] = {"as before": partial(self.opened, Application.start)}
        if self.way.method not in ("engine without naming", "runner", "alembic command"):
            cases["upgrade"] = partial(self.opened, Application.upgrade)
        if self.way.method not in ("engine without naming", "alembic command") and self.way.database != "turso":
            cases |= {"look": self.look, "backup": self.backup}
        if self.way.method == "runner" and not self.way.schema:
            cases["revision first"] = partial(self.opened, Application.generate_and_start)
        if self.way.method in ("autogenerate", "branch"):
            cases["history"] = self.history
        return cases

    def new(self, way: Way, **source: Any) -> Application:
        application = application_class(way).new(way, self.directory, self.server, **source)
        self.closing.callback(application.close)
        return application

    def copy(self) -> Application:
        return self.new(self.way, code=self.directory / self.name, data=self.name)

    def compare_rows(self, application: Application, *, is_import: bool = False) -> None:
        def of(rows: dict[str, list[str]], table: str) -> set[str]:
            # An export leaves out groups without messages.
            is_drained = ("('acked',", "('dead',") if is_import and table == "transport groups" else ()
            return {row for row in rows.get(table, ()) if not row.startswith(is_drained)}

        found = application.rows()
        for table in sorted({*found, *self.rows}):
            expect(f"lost or changed rows of {table}", of(self.rows, table) - of(found, table), set())
            expect(f"added rows of {table}", of(found, table) - of(self.rows, table), set())

    def names(self) -> list[str]:
        return ["--prefix", self.way.prefix, "--schema", self.way.schema] if self.way.schema else []

    def look(self) -> None:
        application = self.copy()
        place = [application.place(), *self.names(), "--json"]
        stats = json.loads(succeed("stats", *place))
        counted = {each["store"]: each["rows"] - each["states"].get("dead", 0) for each in stats}
        tables = {"transport": "transport messages", "localkv": "localkv kv", "localqueue": "localqueue messages"}
        expect("rows in qstore stats", counted, {store: len(self.rows[table]) for store, table in tables.items()})
        succeed("doctor", *place, exits=(0, 1))
        succeed("migrate", "current", *place)
        self.compare_rows(application)

    def backup(self) -> None:
        application = self.copy()
        file = application.directory / "backup.jsonl"
        succeed("export", application.place(), str(file), *self.names(), "--json")
        self.restore(file, "files")

    def restore(self, file: Path, database: str) -> None:
        restored = self.new(Way(database, "open"))
        succeed("import", str(file), restored.place() + ("/" if database == "files" else ""), "--json")
        self.compare_rows(restored, is_import=True)
        restored.check()
        restored.use(self.stored)

    def opened(self, start: Callable[[Application], None]) -> None:
        application = self.copy()
        start(application)
        if self.way.method == "engine without naming":  # an upgrade may rename its tables
            application.use(self.stored)
            application.check()
            return
        self.compare_rows(application)
        objects = application.objects()
        application.use(self.stored)
        application.check()
        new = new_objects(
            Way(self.way.database, "runner", self.way.prefix, self.way.schema), self.directory, self.server
        )
        expect("missing, compared with a new store", briefly(new - objects), [])
        expect("left over, compared with a new store", briefly(objects - new), [])

    def history(self) -> None:
        application = self.new(self.way, code=self.directory / self.name)
        application.start()
        application.use(application.fill())
        application.check()


class FeatureCases(Cases):
    """The cases for the applications with a `feature`. Their exports have the layouts 2 to 4."""

    def all(self) -> dict[str, Callable[[], None]]:
        return {"as before": self.as_before, "upgrade": self.upgrade, "import": self.imported}

    def as_before(self) -> None:
        application = self.copy()
        application.start()
        self.verify(application)

    def upgrade(self) -> None:
        application = self.copy()
        application.upgrade()
        self.verify(application)
        application.check()

    def imported(self) -> None:
        """Import into the other database."""
        embedded = "sqlite" if self.way.is_mounted else "files"
        application = self.new(
            replace(self.way, database=embedded if self.way.database == "postgresql" else "postgresql")
        )
        application.start()
        succeed("import", str(self.directory / self.name / "export.jsonl.gz"), application.place(), "--json")
        self.verify(application)
        application.check()

    def verify(self, application: Application) -> None:
        expect("activity tables without rows", [table for table, rows in self.rows.items() if not rows], [])
        self.compare_rows(application)
        application.use(self.stored)


@cache
def new_objects(way: Way, directory: Path, server: str) -> set[str]:
    application = Application.new(way, directory, server)
    try:
        application.upgrade()
        return application.objects()
    finally:
        application.close()


def briefly(names: set[str]) -> list[str]:
    """The names, with tables first and without their columns."""
    tables = sorted(name for name in names if name.startswith("table "))
    columns = tuple(f"column {table.removeprefix('table ')}." for table in tables)
    return tables + sorted(name for name in names - {*tables} if not name.startswith(columns))
