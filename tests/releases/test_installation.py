"""The checkout installs over the first and the latest release, also from a clone in which pip has built them."""

import shutil
import subprocess
import venv
from pathlib import Path

import pytest

from qstore import __version__
from tests.releases.versions import RELEASES, ROOT, unpack
from tests.support.marks import exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def run(*command: str | Path, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def modules(directory: Path, prefix: str = "") -> dict[str, bytes]:
    return {f"{prefix}{path.relative_to(directory)}": path.read_bytes() for path in directory.rglob("*.py")}


def update(clone: Path) -> None:
    """Do what `git pull` would do: replace the sources by those of the checkout, and leave `build/` alone."""
    for directory in ("qstore", "migrations"):
        shutil.rmtree(clone / directory)
        shutil.copytree(ROOT / directory, clone / directory, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "setup.py", "README.md"):
        shutil.copy(ROOT / file, clone)
    for package in ("qstore/added", "migrations/added"):  # no file lists them
        (clone / package).mkdir()
        (clone / package / "__init__.py").touch()


@pytest.mark.parametrize("release", [RELEASES[0], RELEASES[-1]], indirect=True)
@pytest.mark.parametrize("source", ["wheel", exhaustive("git URL")])
def test_checkout_replaces_an_installed_release_and_the_demo_runs(release: str, source: str, tmp_path: Path) -> None:
    clone, environment = unpack(release, tmp_path / "clone"), tmp_path / "environment"
    venv.create(environment, with_pip=True)
    pip, qstore = environment / "bin" / "pip", environment / "bin" / "qstore"
    run(pip, "install", "--quiet", "--no-compile", f"{clone}[cli]", cwd=tmp_path)
    stale = clone / "build" / "lib" / "qstore"
    stale.mkdir(parents=True, exist_ok=True)
    (stale / "removed.py").touch()

    update(clone)
    if source == "wheel":
        run(pip, "wheel", "--quiet", "--no-deps", clone, cwd=tmp_path)
        [wheel] = tmp_path.glob("*.whl")
        run(pip, "install", "--quiet", f"{wheel}[cli]", cwd=tmp_path)
    else:
        author = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
        for command in (("init",), ("add", "."), (*author, "commit", "-m", "Update")):
            run("git", *command, cwd=clone)
        run(pip, "install", "--quiet", "--upgrade", f"git+{clone.as_uri()}", cwd=tmp_path)

    [installed] = environment.glob("lib/*/site-packages/qstore")
    assert modules(installed) == modules(clone / "qstore") | modules(clone / "migrations", "migrations/")
    assert run(qstore, "--version", cwd=tmp_path) == f"qstore {__version__}\n"
    assert f"\nVersion: {__version__}\n" in run(pip, "show", "qstore", cwd=tmp_path)
    run(qstore, "demo", cwd=tmp_path)
