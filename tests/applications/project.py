"""The applications in this directory, and the commands that their developers run."""

import re
import shutil
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import URL

from tests.support import postgres
from tests.support.processes import CONTEXT
from tests.support.programs import run

__all__ = ["APPLICATIONS", "Application", "Database", "Project"]


# A command of an application is a process that is forked from one with these modules, which saves most of its time.
CONTEXT.set_forkserver_preload(
    ["pytest", "qstore", "flask_migrate", "sqlmodel", "fastapi.testclient", "advanced_alchemy.extensions.fastapi"]
)


@dataclass(frozen=True)
class Application:
    """An application: its drivers for both databases, and its command for migrations."""

    name: str
    drivers: dict[str, str]
    stores: tuple[str, ...]
    """The stores without a name. Each application also has the queue `default`."""
    migrations: str
    """The command line, after `python -m`."""
    generate: str
    """The subcommand that generates a revision."""
    option: str = ""
    """An option of all subcommands that change something."""
    ordered_queues: tuple[str, ...] = ()


APPLICATIONS = [
    Application(
        "newsletter",
        {"sqlite": "sqlite", "postgresql": "postgresql+psycopg2"},
        ("localqueue", "localkv"),
        "flask --app newsletter db",
        "migrate",
    ),
    Application(
        "bookings",
        {"sqlite": "sqlite", "postgresql": "postgresql+psycopg"},
        ("transport", "localkv"),
        "alembic",
        "revision --autogenerate",
    ),
    Application(
        "notes",
        {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg"},
        ("transport", "localkv", "localqueue"),
        "advanced_alchemy --config notes.database.config",
        "make-migrations",
        "--no-prompt",
        ("edits",),
    ),
]


class Database:
    """An empty database of an application."""

    def __init__(self, dialect: str, path: Path) -> None:
        self.url = postgres.empty_database() if dialect == "postgresql" else URL.create("sqlite", database=str(path))

    def drop(self) -> None:
        """Drop it, if it is on a server."""
        if self.url.get_backend_name() == "postgresql":
            postgres.drop(self.url)

    def run_script(self, script: str) -> None:
        """Run an SQL script, as `sqlite3` or `psql` would."""
        if self.url.get_backend_name() == "postgresql":
            with postgres.connect(self.url) as connection:
                connection.execute(script.encode())
        else:
            with closing(sqlite3.connect(str(self.url.database))) as connection:
                connection.executescript(script)


class Project:
    """A copy of an application."""

    def __init__(self, application: Application, directory: Path) -> None:
        self.application = application
        self.directory = directory
        shutil.copytree(Path(__file__).parent / application.name, directory)

    def run(self, command: str, database: Database, *, mounted: bool = True) -> str:
        """Run `python -m COMMAND` in the project's directory, and return its output."""
        url = database.url.set(drivername=self.application.drivers[database.url.get_backend_name()])
        environment = {
            "DATABASE_URL": url.render_as_string(hide_password=False),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # loading the plugins takes longer than the tests
        }
        if not mounted:
            environment["WITHOUT_QSTORE"] = "yes"
        done = run("-m", *command.split(), cwd=self.directory, environment=environment, warnings_as="default")
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def migrate(self, command: str, database: Database) -> str:
        """Run a command for migrations, such as `upgrade head`."""
        option = "" if command == "check" else self.application.option
        return self.run(f"{self.application.migrations} {command} {option}", database)

    def script(self, command: str, database: Database) -> str:
        """Return the SQL script that a command for migrations prints. `alchemy` prints a headline before it."""
        return re.sub("^.* ─+\n", "", self.migrate(f"{command} --sql", database))

    def passed(self, database: Database, *, mounted: bool) -> set[str]:
        """Run the application's test suite, and return the tests that passed."""
        output = self.run("pytest -rA --rootdir . -p no:cacheprovider tests", database, mounted=mounted)
        return set(re.findall("^PASSED (.+)$", output, re.MULTILINE))

    def revision(self, number: str) -> Path:
        """Return the file of a revision."""
        [file] = (self.directory / "migrations" / "versions").glob(f"*{number}*.py")
        return file
