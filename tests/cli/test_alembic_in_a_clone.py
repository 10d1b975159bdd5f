"""The `alembic` command without `-x`, in a copy of the repository's alembic.ini and revisions."""

import shutil

import pytest

from tests.support import postgres
from tests.support.alembic_command import ROOT, alembic, refusal
from tests.support.reference_files import NEWEST, STORES

pytestmark = pytest.mark.slow


@pytest.fixture
def ini(tmp_path):
    shutil.copytree(ROOT / "migrations", tmp_path / "migrations")
    return shutil.copy(ROOT / "alembic.ini", tmp_path / "alembic.ini")


def output(ini, *arguments):
    done = alembic(*arguments, cwd=ini.parent, ini=ini)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_upgrade_head_creates_the_stores_in_a_directory_that_git_ignores(ini, tmp_path):
    assert "no file" in output(ini, "current")
    assert str(tmp_path / "data") in output(ini, "upgrade", "head")
    assert {file.name for file in (tmp_path / "data").iterdir()} == {f"{store}.sqlite" for store in STORES}
    assert "data/" in (ROOT / ".gitignore").read_text().splitlines()
    listed = [each.split() for each in output(ini, "current").split(str(tmp_path / "data"))[1:]]
    assert {file: set(words) - {"(head)"} for file, *words in listed} == {
        "/transport.sqlite:": {NEWEST["transport"], "activity.v1.1"},
        "/localqueue.sqlite:": {NEWEST["localqueue"], "activity.v1.1"},
        "/localkv.sqlite:": {NEWEST["localkv"]},
    }
    output(ini, "check")


def test_upgrade_head_keeps_a_converted_localkv(ini):
    output(ini, "upgrade", "localkv.v2")
    output(ini, "upgrade", "head")
    assert {"localkv.v2", NEWEST["transport"]} <= set(output(ini, "current").split())


@pytest.mark.postgresql
def test_the_url_precedes_the_directory_and_is_shown_without_its_password(ini, tmp_path):
    url = postgres.empty_database().set(password="secret-word")
    setting = url.render_as_string(hide_password=False).replace("%", "%%")
    ini.write_text(f"{ini.read_text()}sqlalchemy.url = {setting}\n")
    said = output(ini, "upgrade", "head")
    assert url.database in said
    assert "secret-word" not in said
    assert set(NEWEST.values()) <= set(output(ini, "current").split())
    assert not (tmp_path / "data").exists()
    assert "no file" in output(ini, "-x", "data_dir=other", "current")


def test_head_prints_the_same_sql_as_heads(ini):
    head, heads = (output(ini, "upgrade", target, "--sql").splitlines() for target in ("head", "heads"))
    assert sorted(head) == sorted(heads)
    assert not any(line.startswith("Using ") for line in head)


def test_a_configuration_without_a_database_is_refused(ini, tmp_path):
    ini.write_text("[alembic]\nscript_location = %(here)s/migrations\n")
    assert "data_dir" in refusal(alembic("upgrade", "head", cwd=tmp_path, ini=ini))
