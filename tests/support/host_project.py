"""An application's project with its own Alembic environment, as `alembic init` creates it."""

import configparser
import re
from collections.abc import Mapping
from pathlib import Path

from sqlalchemy import create_engine, inspect

from qstore import Naming, migrate
from tests.support.programs import run

NAMING = Naming("qstore_")

MODELS = """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
{imports}

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)

{mounts}
"""

TARGET = """
import sys
sys.path.insert(0, ".")
from models import Base
target_metadata = Base.metadata
"""


class HostProject:
    """The project's directory, its database `host.db`, and its commands. Each command runs in a process."""

    def __init__(
        self,
        directory: Path,
        *,
        mounted: bool,
        batch: bool = False,
        template: str = "generic",
        options: Mapping[str, str] | None = None,
    ) -> None:
        self.directory = directory
        directory.mkdir()
        imports, mounts = ("import qstore", "stores = qstore.mount(Base)") if mounted else ("", "")
        (directory / "models.py").write_text(MODELS.format(imports=imports, mounts=mounts))
        self.alembic("init", "-t", template, "alembic")
        environment = directory / "alembic" / "env.py"
        text = environment.read_text().replace("target_metadata = None", TARGET)
        if batch:
            text = text.replace(
                "target_metadata=target_metadata", "target_metadata=target_metadata, render_as_batch=True"
            )
        environment.write_text(text)
        ini = configparser.RawConfigParser()
        ini.read(directory / "alembic.ini")
        driver = "sqlite+aiosqlite" if template == "async" else "sqlite"
        url = {"sqlalchemy.url": f"{driver}:///host.db"}
        if template == "pyproject":
            project = directory / "pyproject.toml"
            lines = "".join(f"{name} = {value}\n" for name, value in (options or {}).items())
            project.write_text(project.read_text().replace("[tool.alembic]\n", f"[tool.alembic]\n{lines}", 1))
            options = None
        ini["alembic"].update({**url, **(options or {})})
        with (directory / "alembic.ini").open("w") as file:
            ini.write(file)

    def alembic(self, *arguments: str, fails: bool = False) -> str:
        """Run the project's `alembic` command, and return its output."""
        done = run("-m", "alembic", *arguments, cwd=self.directory)
        assert bool(done.returncode) is fails, done.stdout + done.stderr
        return done.stdout + done.stderr

    def autogenerate(self, *arguments: str) -> set[str]:
        """Autogenerate a revision. Return the tables that it creates or drops, and `qstore` for the stores."""
        before = set((self.directory / "alembic" / "versions").glob("*.py"))
        self.alembic("revision", "--autogenerate", "-m", "found", *arguments)
        [new] = set((self.directory / "alembic" / "versions").glob("*.py")) - before
        found = re.findall(r"op\.(?:create|drop)_(?:table\('(\w+)'|(qstore)\()", new.read_text())
        return {table or stores for table, stores in found}

    def upgrade_by_runner(self) -> None:
        """Upgrade with `migrate.upgrade`."""
        engine = create_engine(f"sqlite:///{self.directory / 'host.db'}")
        migrate.upgrade(engine, naming=NAMING)
        engine.dispose()

    def downgrade_by_runner(self) -> None:
        """Downgrade with `migrate.downgrade`."""
        engine = create_engine(f"sqlite:///{self.directory / 'host.db'}")
        migrate.downgrade(engine, naming=NAMING)
        engine.dispose()

    def tables(self, database: str = "host.db") -> set[str]:
        """Return the tables of a database of the application."""
        engine = create_engine(f"sqlite:///{self.directory / database}")
        try:
            return set(inspect(engine).get_table_names())
        finally:
            engine.dispose()

    def problems(self) -> tuple[str, ...]:
        """Return what `migrate.check` reports."""
        engine = create_engine(f"sqlite:///{self.directory / 'host.db'}")
        try:
            return migrate.check(engine, naming=NAMING)
        finally:
            engine.dispose()
