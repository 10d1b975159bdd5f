"""The releases, and how to run code with one of them or with the checkout."""

import io
import os
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest

RELEASES = [
    "02f065f",  # 0.1.0
    "11ec57e",  # 0.1.0
    "96f4214",  # 0.2.0
    "392be8a",  # 0.3.0
    "6306b6ba",  # 0.4.0
    "9a989ddf",  # 0.5.0
    "90a8251e",  # 0.6.0
    "1878be91",  # 0.7.0
    "07eb86d2",  # 0.8.0
    "133b608f",  # 0.9.0
    "d556072b",  # 0.10.0
    "b5768e52",  # 0.11.0
    "d5dadc66",  # 0.12.0
    "1671f5e2",  # 0.13.0
    "299be6ba",  # 0.14.0
    "5675a790",  # 0.15.0
    "f1658daf",  # 0.16.0
    "69344493",  # 0.17.0
    "3ffbe772",  # 0.18.0
]
"""The commit of each release."""

FIRST_OF_FORMATS = ["02f065f", "11ec57e", "96f4214", "392be8a", "1878be91"]
"""The releases that have added a revision, a layout of exports, or a database."""

CHECKED = RELEASES if os.environ.get("QSTORE_TEST_RELEASES") == "all" else [*FIRST_OF_FORMATS, RELEASES[-1]]
"""The releases whose stored data the tests open."""

ROOT = Path(__file__).parents[2]


def need_commit(commit: str) -> None:
    """Skip the test if this copy of the project does not have the commit."""
    if shutil.which("git") is None:
        pytest.skip(f"the release {commit} comes from the git history, and git is not installed")
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"the release {commit} comes from the git history, and this copy does not have it")


def unpack(commit: str, directory: Path) -> Path:
    """Write the files of a commit to a directory."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(directory, filter="data")
    return directory


def lay_out(source: Path, site: Path) -> Path:
    """Lay out a source tree as pip would install it. On PYTHONPATH, this hides an installed qstore."""
    for package, directory in {"qstore": "qstore", "qstore/migrations": "migrations"}.items():
        shutil.copytree(source / directory, site / package, ignore=shutil.ignore_patterns("__pycache__"))
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    groups = {**project["entry-points"], "console_scripts": project["scripts"]}
    lines = [line for group, points in groups.items() for line in (f"[{group}]", *map(" = ".join, points.items()))]
    (site / "qstore-0.dist-info").mkdir()
    (site / "qstore-0.dist-info" / "entry_points.txt").write_text("\n".join(lines))
    (site / "qstore-0.dist-info" / "METADATA").write_text("Metadata-Version: 2.1\nName: qstore\nVersion: 0\n")
    return site


def run_with(site: Path, module: str, *arguments: object, cwd: Path) -> None:
    """Run a module of the tests in a process that imports the qstore in `site`."""
    environment = {**os.environ, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}", "MPLBACKEND": "Agg", "TMPDIR": str(cwd)}
    command = [sys.executable, "-m", module, *map(str, arguments)]
    done = subprocess.run(
        command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
