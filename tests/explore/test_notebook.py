"""The example notebooks run from top to bottom, and their stored outputs are current and fit for publication."""

import re
from pathlib import Path

import pytest

pytest.importorskip("nbclient", reason="the extra test-all contains it")

import nbformat
from nbformat import NotebookNode

from tests.support.notebooks import EXPLORE, FAILED_CALLS, executed, outputs_of

pytestmark = pytest.mark.slow

each_notebook = pytest.mark.parametrize("file", [EXPLORE, FAILED_CALLS], ids=lambda file: file.stem)

OF_A_MACHINE = re.compile(r"(?<![\w:])/[\w.-]+/|\b[A-Za-z]:\\|\w@\w|\w-\d+-[0-9a-f]{4}\b")
"""An absolute path, a user at a host, or the id of a worker, which begins with its host."""

TIME = re.compile(r"\d{4}-\d\d-\d\d[ T][\d:.+]+|\b[\d.]+ (?:h|min|s|ms)\b(?: [\d.]+ (?:min|s)\b)?")


def _text(notebook: NotebookNode) -> str:
    """Return the outputs as plain text. A chart is a line with its size."""
    return "\n".join(each.get("text") or each.data["text/plain"] for each in outputs_of(notebook))


def _words(notebook: NotebookNode) -> list[str]:
    one_line = " ".join(_text(notebook).split())
    return TIME.sub("TIME", one_line).split()


@pytest.mark.filterwarnings("default")  # ignore the warnings of the kernel's own libraries
@each_notebook
def test_a_notebook_runs_and_gives_its_stored_outputs(file: Path, tmp_path: Path) -> None:
    stored = nbformat.read(file, as_version=4)
    assert _words(executed(file, tmp_path)) == _words(stored), "renew them: python -m tests.docs.pictures"
    assert list(tmp_path.iterdir()) == []


@each_notebook
def test_the_stored_outputs_are_small_and_show_nothing_of_a_machine(file: Path) -> None:
    notebook = nbformat.read(file, as_version=4)
    outputs = outputs_of(notebook)
    assert file.stat().st_size < 300_000
    assert any("image/png" in each.get("data", {}) for each in outputs)
    assert [each for each in outputs if each.get("name") == "stderr"] == []
    assert OF_A_MACHINE.findall(_text(notebook)) == []
