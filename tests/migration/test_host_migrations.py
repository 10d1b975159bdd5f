"""The `alembic` command in projects of applications, as `alembic init` creates them. Case H16.

`test_host_revisions.py` tests the revisions themselves.
"""

import configparser
from pathlib import Path

import alembic
import pytest

from qstore.formats import FORMATS
from tests.support.host_project import NAMING, HostProject

pytestmark = pytest.mark.slow


VERSION = "qstore_alembic_version"
OURS = {
    NAMING.name(store, table)
    for store, fmt in FORMATS.items()
    for table in {*fmt.columns, *fmt.schemas["sqlite"].extra_columns}
}


@pytest.mark.parametrize("first", ["host", "qstore"])
def test_upgrade_and_the_applications_own_revisions_do_not_affect_each_other(tmp_path: Path, first: str) -> None:
    """The stores are not in the application's models."""
    host = HostProject(tmp_path / "host", mounted=False)
    if first == "qstore":
        host.upgrade_by_runner()
    assert host.autogenerate() == {"orders"}
    host.alembic("upgrade", "head")
    host.upgrade_by_runner()
    assert host.tables() == {"orders", "alembic_version", VERSION, *OURS}
    assert "qstore" not in host.alembic("check").replace("plugin alembic.autogenerate.qstore", "")
    host.alembic("downgrade", "base")
    assert host.problems() == ()
    host.downgrade_by_runner()
    assert host.tables() == {"alembic_version"}


@pytest.mark.parametrize("template", ["async", "pyproject"])
def test_autogenerate_creates_complete_stores_in_other_project_templates(tmp_path: Path, template: str) -> None:
    """An async env.py, a configuration in pyproject.toml, and `render_as_batch`."""
    if not (Path(alembic.__file__).parent / "templates" / template).exists():
        pytest.skip(f"this version of Alembic has no template {template}")
    host = HostProject(tmp_path / "host", mounted=True, template=template, batch=True)
    assert host.autogenerate() == {"orders", "qstore"}
    host.alembic("upgrade", "head")
    host.alembic("check")
    assert host.tables() == {"orders", "alembic_version", *OURS}
    assert host.problems() == ()


def test_with_several_databases_only_the_one_with_the_mount_gets_the_stores(tmp_path: Path) -> None:
    """The template `multidb` has one revision for all databases."""
    host = HostProject(tmp_path / "host", mounted=True, template="multidb")
    ini = configparser.RawConfigParser()
    ini.read(host.directory / "alembic.ini")
    ini["engine1"]["sqlalchemy.url"] = "sqlite:///host.db"
    ini["engine2"]["sqlalchemy.url"] = "sqlite:///other.db"
    with (host.directory / "alembic.ini").open("w") as file:
        ini.write(file)
    environment = host.directory / "alembic" / "env.py"
    targets = """
import sys
sys.path.insert(0, ".")
from models import Base
from sqlalchemy import MetaData
target_metadata = {"engine1": Base.metadata, "engine2": MetaData()}
"""
    environment.write_text(environment.read_text().replace("target_metadata = {}", targets))
    assert host.autogenerate() == {"orders", "qstore"}
    host.alembic("upgrade", "head")
    host.alembic("check")
    assert host.problems() == ()
    assert host.tables("other.db") == {"alembic_version"}
    host.alembic("downgrade", "base")
    assert host.tables() == {"alembic_version"}


@pytest.mark.parametrize("mounted", [True, False])
def test_a_revision_without_its_import_works_or_fails_before_anything_is_created(tmp_path: Path, mounted: bool) -> None:
    """A formatter can remove the import. If env.py imports the mount, the operations are registered anyway."""
    host = HostProject(tmp_path / "host", mounted=True)
    host.autogenerate()
    [revision] = (host.directory / "alembic" / "versions").glob("*.py")
    text = revision.read_text()
    assert text.count("import qstore.alembic_operations") == 1
    revision.write_text(text.replace("import qstore.alembic_operations", ""))
    if not mounted:
        models = host.directory / "models.py"
        models.write_text(models.read_text().replace("stores = qstore.mount(Base)", ""))
    output = host.alembic("upgrade", "head", fails=not mounted)
    assert host.tables() == {"alembic_version", *(("orders", *OURS) if mounted else ())}
    assert mounted or "create_qstore" in output


def test_the_trap_is_real_without_the_guard_autogenerate_drops_the_tables(tmp_path: Path) -> None:
    host = HostProject(tmp_path / "host", mounted=False)
    environment = host.directory / "alembic" / "env.py"
    without = 'autogenerate_plugins=["alembic.autogenerate.*", "~alembic.autogenerate.qstore"]'
    environment.write_text(
        environment.read_text().replace(
            "target_metadata=target_metadata", f"target_metadata=target_metadata, {without}"
        )
    )
    host.upgrade_by_runner()
    assert host.autogenerate() == {"orders", VERSION, *OURS}
