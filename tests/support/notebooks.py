"""The example notebooks, and how they run."""

import re
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from nbformat import NotebookNode

from tests.support.manual import ROOT

EXPLORE = ROOT / "examples" / "explore.ipynb"
FAILED_CALLS = ROOT / "examples" / "failed_calls.ipynb"

_FILE_OF_A_CELL = re.compile(r'File "[^"]*ipykernel_[^"]*"')


def executed(file: Path, directory: Path) -> NotebookNode:
    """Run a notebook in a new kernel, and return it with its outputs. Tracebacks lose the kernel's temporary files."""
    notebook: NotebookNode = nbformat.read(file, as_version=4)
    resources = {"metadata": {"path": str(directory)}}
    NotebookClient(notebook, timeout=60, record_timing=False, coalesce_streams=True, resources=resources).execute()
    notebook.metadata.language_info = {"name": "python"}
    for output in outputs_of(notebook):
        if output.output_type == "stream":
            output.text = _FILE_OF_A_CELL.sub('File "<cell>"', output.text)
    return notebook


def outputs_of(notebook: NotebookNode) -> list[NotebookNode]:
    return [output for cell in notebook.cells for output in cell.get("outputs", ())]
