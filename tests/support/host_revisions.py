"""Alembic revisions of an application, run in the test's process on any database."""

import io
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from alembic import command
from alembic.config import Config
from sqlalchemy import Engine, MetaData

from tests.support import postgres

__all__ = ["Revisions", "run_script"]

ENV = """
from alembic import context
given = context.config.attributes
if context.is_offline_mode():
    context.configure(dialect_name=given["dialect"], literal_binds=True, **given["options"])
    with context.begin_transaction():
        context.run_migrations()
else:
    with given["engine"].connect() as connection:
        context.configure(connection=connection, target_metadata=given["metadata"], **given["options"])
        with context.begin_transaction():
            context.run_migrations()
"""


class Revisions:
    """The revisions in a directory. `options`: further arguments of `context.configure`."""

    def __init__(self, directory: Path, metadata: MetaData | list[MetaData], **options: Any) -> None:
        self.versions = directory / "versions"
        self.config = Config(stdout=io.StringIO(), output_buffer=io.StringIO())
        self.config.set_main_option("script_location", str(directory))
        self.config.config_file_name = str(directory.parent / "alembic.ini")
        command.init(self.config, str(directory))
        (directory / "env.py").write_text(ENV)
        self.config.attributes.update(metadata=metadata, options=options)

    def autogenerate(self, engine: Engine) -> str:
        """Write a revision, and return its text."""
        before = set(self.versions.glob("*.py"))
        command.revision(self._on(engine), "found", autogenerate=True)
        [new] = set(self.versions.glob("*.py")) - before
        return new.read_text()

    def upgrade(self, engine: Engine) -> None:
        """Run all revisions."""
        command.upgrade(self._on(engine), "head")

    def downgrade(self, engine: Engine, to: str = "base") -> None:
        """Undo revisions, by default all."""
        command.downgrade(self._on(engine), to)

    def check(self, engine: Engine) -> None:
        """Raise an error if a new revision would not be empty."""
        command.check(self._on(engine))

    def write(self, upgrade: str, downgrade: str) -> str:
        """Write a revision with two statements, and return its id."""
        script: Any = command.revision(self.config, "written")
        text = Path(script.path).read_text().replace("    pass", f"    {upgrade}", 1)
        Path(script.path).write_text(
            f"{text.replace('    pass', f'    {downgrade}')}\nimport qstore.alembic_operations"
        )
        return str(script.revision)

    def sql(self, dialect: str, *, down: bool = False, base: str = "base") -> str:
        """Return the script that `--sql` prints for the revisions after `base`."""
        self.config.attributes["dialect"] = dialect
        self.config.output_buffer = io.StringIO()
        if down:
            command.downgrade(self.config, f"head:{base}", sql=True)
        else:
            command.upgrade(self.config, f"{base}:head", sql=True)
        return self.config.output_buffer.getvalue()

    def _on(self, engine: Engine) -> Config:
        self.config.attributes["engine"] = engine
        return self.config


def run_script(engine: Engine, script: str) -> None:
    """Run what `--sql` has printed."""
    if engine.name == "sqlite":
        with closing(sqlite3.connect(str(engine.url.database))) as connection:
            connection.executescript(script)
    else:
        with postgres.connect(engine.url) as connection:
            connection.execute(script.encode())
