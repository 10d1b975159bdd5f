"""A later release of qstore, with a revision that this one does not know."""

from importlib.resources import files
from pathlib import Path

import pytest
from alembic.script import ScriptDirectory
from sqlalchemy import Column, Index, Integer, MetaData, Table, Text

from qstore.formats import LOCALQUEUE, REVISIONS, Revision, newest
from qstore.migrate import runner


class NextRelease:
    """A release with one more revision of the localqueue. It adds the table `notes`."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self.monkeypatch = directory, monkeypatch
        self.before, self.id = newest("localqueue").id, "localqueue.v1.99"

    def install(self) -> None:
        """Add the revision as `docs/contributing.md` says."""
        columns = Column("id", Integer, primary_key=True, autoincrement=False), Column("note", Text)
        notes = Table("notes", MetaData(), *columns, Index("idx_notes", "note"))
        revisions = (*REVISIONS["localqueue"], Revision(self.id, LOCALQUEUE, (notes,)))
        self.monkeypatch.setitem(REVISIONS, "localqueue", revisions)
        package = Path(str(files("qstore.migrations")))
        locations = [package / "versions", package / "localkv_v2", self.directory]
        scripts = ScriptDirectory(str(package), version_locations=[*map(str, locations)])
        scripts.generate_revision(self.id, "notes", head=self.before, version_path=str(self.directory))
        self.monkeypatch.setattr(runner, "_scripts", lambda: scripts)
