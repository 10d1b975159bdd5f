"""The `ipython` blocks of docs/analysis.md run as cells."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.manual import DOCS, blocks_of, blocks_to_run

CELLS = """
import sys
from IPython.core.interactiveshell import InteractiveShell
shell = InteractiveShell.instance()
for cell in sys.argv[1:]:
    shell.run_cell(cell).raise_error()
"""

SET_UP = """
import qstore
from shop import Base, confirm, engine
Base.metadata.create_all(engine)
confirm.send(engine, order_id=17)
view = qstore.open_view("shop.sqlite")
"""


@pytest.mark.slow
def test_jupysql_queries_an_sql_view(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if find_spec("sql") is None:
        pytest.skip("the extra test-all contains jupysql")
    page = DOCS / "analysis.md"
    [shop] = [block for block in blocks_to_run(page) if block.title == "shop.py"]
    cells = [block.code for block in blocks_of(page) if block.language == "ipython"]
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(shop.code, encoding="utf-8")
    command = [sys.executable, "-c", CELLS, SET_UP, *cells]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "| confirm | queued | 1 |" in " ".join(done.stdout.split())
