"""The examples for other tools in docs/analysis.md work on each database, also with awkward calls."""

from collections.abc import Iterator
from pathlib import Path
from zipfile import ZipFile

import pytest

pytest.importorskip("altair", reason="the extra test-all contains it")
pytest.importorskip("duckdb", reason="the extra test-all contains it")
pytest.importorskip("polars", reason="the extra test-all contains it")
pytest.importorskip("xlsxwriter", reason="the extra test-all contains it")

import duckdb
from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import Session, sessionmaker

from qstore import Reject, Tasks, View, open_view
from tests.support.manual import DOCS, blocks_of, text_of

pytestmark = pytest.mark.slow

PAGE = DOCS / "analysis.md"


@pytest.fixture
def view(empty_engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[View]:
    """Two dead calls and a queued one. Their arguments differ in type, and their errors are hard on Excel."""
    monkeypatch.chdir(tmp_path)
    metadata = MetaData()
    tasks = Tasks(metadata)

    @tasks.task(name="confirm")
    def confirm(session: Session, order: int | str) -> None:
        raise Reject("=1+1" if order == 17 else "\x1b[31mred")

    metadata.create_all(empty_engine)
    confirm.send(empty_engine, order=17)
    confirm.send(empty_engine, order="A-18")
    tasks.worker(sessionmaker(empty_engine)).drain()
    confirm.send(empty_engine, order=19)
    with open_view(empty_engine.url) as view:
        yield view


def run_examples(view: View) -> None:
    lines = text_of(PAGE).splitlines()
    start = lines.index("## Other tools")
    names = {"view": view}
    duckdb.execute("SET autoinstall_known_extensions = false")
    for block in blocks_of(PAGE):
        if block.language == "python" and block.line > start:
            exec(block.code, names)


def test_duckdb_counts_the_dead_calls_and_reads_their_arguments(view: View, capsys: pytest.CaptureFixture[str]) -> None:
    run_examples(view)
    assert capsys.readouterr().out == "[('confirm', 2)]\n"
    orders = duckdb.execute("SELECT arguments ->> 'order' FROM 'calls.parquet' ORDER BY ref").fetchall()
    assert orders == [("17",), ("A-18",), ("19",)]


def test_an_error_stays_text_in_excel(view: View) -> None:
    run_examples(view)
    with ZipFile("calls.xlsx") as workbook:
        assert b"=1+1" in workbook.read("xl/sharedStrings.xml")
        assert b"<f>" not in workbook.read("xl/worksheets/sheet1.xml")
