"""The example notebook runs from top to bottom in a kernel, and shows the expected output."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("nbclient", reason="the extra test-all contains it")

import nbformat
from nbclient import NotebookClient

pytestmark = pytest.mark.slow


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
    assert sum("image/png" in each.get("data", {}) for each in outputs) == 6
    tables = [each.data["text/html"] for each in outputs if "text/html" in each.get("data", {})]
    assert 'return order["customer"]' in texts
    assert re.search(r"\b([1-9]\d*) of \1 messages are back", texts)
    assert "Still dead: {'ValueError: the card has expired'}" in texts
    assert any("ada" in table and "alan" in table and "grace" not in table for table in tables)
    assert re.search(r"7 +acme +queued +1 .*\n.*8 +acme +queued +0 ", texts)
    assert re.search(r"1 +ada +delayed\n1 +3 +grace +delayed", texts), "the models join with the orders"
    assert "KeyError: 'CH'" in texts
    assert re.search(r"\n1 +(\d+\.\d+ +){3}\d+\.\d+\n", texts), "order 1 has a duration for each of its four steps"
    assert re.search(r"\n4 +(\d+\.\d+ +){2}NaN +NaN\n", texts), "order 4 still waits for its signal"
    assert re.search(r"crm.* +0 +[1-9] +\d{4}-\d\d-\d\d ", texts), "calls wait under a limit, since a known time"
    assert re.search(r"flask_cache_view//products/ +200 +800000 +0 +200\n", texts), "these keys have no expiry"
    assert "import-prices" in texts
    assert "paid-orders" in texts
    assert any("View of " in table for table in tables)
    assert list(tmp_path.iterdir()) == []
