"""The Python blocks of each page pass `mypy --strict`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual import ROOT, WITH_PYTHON, python_files_of
from tests.support.marks import exhaustive_except
from tests.support.systems import lock_on_unix

IN_CI = [
    page for page in WITH_PYTHON if page.stem in ("README", "data-layer", "getting-started", "keys", "queues", "tasks")
]


@pytest.mark.slow
@pytest.mark.parametrize("page", exhaustive_except(IN_CI, WITH_PYTHON), ids=lambda page: page.stem)
def test_code_blocks_pass_mypy_strict(page: Path, tmp_path: Path) -> None:
    pytest.importorskip("mypy", reason="the extra dev contains mypy")
    files = {tmp_path / name: code for name, code in python_files_of(page).items()}
    for file, code in files.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(code, encoding="utf-8")
    # From the root of the project, mypy uses its cache. The pages take turns, because their modules share names.
    with (ROOT / "pyproject.toml").open() as lock:
        lock_on_unix(lock)
        done = subprocess.run(
            [sys.executable, "-m", "mypy", "--strict", "--explicit-package-bases", *files],
            cwd=ROOT,
            env={**os.environ, "MYPYPATH": str(tmp_path)},
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
