"""Renew the charts in `docs/images` from the example notebook: `python -m tests.docs.pictures`."""

from __future__ import annotations

from base64 import b64decode
from tempfile import TemporaryDirectory

import nbformat
from nbclient import NotebookClient

from tests.docs.pages import DOCS, ROOT


def write_pictures() -> None:
    notebook = nbformat.read(ROOT / "examples" / "explore.ipynb", as_version=4)
    with TemporaryDirectory() as directory:
        NotebookClient(notebook, resources={"metadata": {"path": directory}}).execute()
    for cell in notebook.cells:
        for output in cell.get("outputs", ()):
            if "image/png" in output.get("data", {}):
                name = cell.source.partition("(")[0].removeprefix("view.").replace("_", "-")
                if (picture := DOCS / "images" / f"{name}.png").exists():
                    picture.write_bytes(b64decode(output.data["image/png"]))


if __name__ == "__main__":
    write_pictures()
