"""The recipe in docs/tables.md that squashes an application's Alembic history."""

import pytest

from tests.support.host_project import MODELS, HostProject

pytestmark = pytest.mark.slow


def mount(project, options):
    models = MODELS.format(imports="import qstore", mounts=f"tasks = qstore.Tasks(Base, {options})")
    (project.directory / "models.py").write_text(models)


def test_a_squashed_history_serves_an_existing_and_a_new_database(tmp_path):
    project = HostProject(tmp_path / "shop", mounted=True)
    database = project.directory / "host.db"
    existing = project.directory / "existing.db"
    mount(project, 'queues=["default"]')
    project.autogenerate()
    project.alembic("upgrade", "head")
    mount(project, 'queues=["default"], ordered_queues=["accounts"], formats=["localkv.v2"]')
    project.autogenerate("--rev-id", "last")
    project.alembic("upgrade", "head")
    database.rename(existing)

    for revision in (project.directory / "alembic" / "versions").glob("*.py"):
        revision.unlink()
    project.autogenerate("--rev-id", "last")

    project.alembic("upgrade", "head")
    project.alembic("check")
    assert project.tables() == project.tables(existing.name)

    existing.replace(database)
    project.alembic("check")
    project.alembic("downgrade", "base")
    assert project.tables() == {"alembic_version"}
