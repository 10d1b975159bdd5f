"""The example notebook runs from top to bottom in a kernel, and shows the expected output."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient

NOTEBOOK = Path(__file__).parents[2] / "examples" / "explore.ipynb"


# Ignore the warnings of the kernel's own libraries.
@pytest.mark.filterwarnings("default")
def test_the_example_notebook_runs_from_top_to_bottom(tmp_path: Path) -> None:
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    assert all(not cell.get("outputs") for cell in notebook.cells)
    NotebookClient(notebook, timeout=60, resources={"metadata": {"path": str(tmp_path)}}).execute()
    outputs: list[Any] = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    assert not [each for each in outputs if each.output_type == "error" or each.get("name") == "stderr"], outputs
    texts = "\n".join(str(each.get("text", each.get("data", {}).get("text/plain", ""))) for each in outputs)
    for state in ("in flight", "is delayed", "worker-that-died", "is ready", "does not exist", "is live"):
        assert state in texts
    assert sum("image/png" in each.get("data", {}) for each in outputs) == 7
    tables = [each.data["text/html"] for each in outputs if "text/html" in each.get("data", {})]
    assert 'return order["customer"]' in texts
    assert re.search(r"\b([1-9]\d*) of \1 messages are back", texts)
    assert "Still dead: {'ValueError: the card has expired'}" in texts
    assert any("ada" in table and "alan" in table and "grace" not in table for table in tables)
    unpaid = r"grace +4 +40 +dead +ValueError.*\n.*grace +7 +70 +queued.*\n.*alan +8 .*\n.*ada +9 +90 +cancelled"
    assert re.search(unpaid, texts)
    assert any("View of " in table for table in tables)
    assert list(tmp_path.iterdir()) == []
