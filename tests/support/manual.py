"""The README, the pages in `docs/`, and their code blocks."""

import re
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

__all__ = [
    "DOCS",
    "ESSENTIALS",
    "PAGES",
    "README",
    "ROOT",
    "RUNNABLE",
    "WIDTH",
    "WITH_PYTHON",
    "Block",
    "blocks_of",
    "blocks_to_run",
    "python_files_of",
    "text_of",
]

ROOT = Path(__file__).parent.parent.parent
DOCS = ROOT / "docs"
README = ROOT / "README.md"
PAGES = [README, *sorted(DOCS.rglob("*.md"))]

WIDTH = 88
"""Characters of a line of code that the site shows beside its menus."""

_BLOCK = re.compile(r'^( *)```(\w*)(?: title="([^"]+)")?\n(.*?)^\1```$', re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A code block. `title`: the name of the file that the reader writes this block to. `line`: that of the code."""

    page: Path
    language: str
    title: str | None
    code: str
    line: int


def text_of(page: Path) -> str:
    return page.read_text(encoding="utf-8")


def blocks_of(page: Path) -> list[Block]:
    text = text_of(page)
    blocks = []
    for found in _BLOCK.finditer(text):
        indentation, language, title, code = found.groups()
        line = text.count("\n", 0, found.start(4)) + 1
        code = re.sub(f"^{indentation}", "", code, flags=re.MULTILINE)
        blocks.append(Block(page, language, title, code, line))
    return blocks


ESSENTIALS = [DOCS / name for name in re.findall(r"(?m)^\d+\. \[.+]\((.+)\)$", text_of(DOCS / "index.md"))]
"""The numbered pages of the index, in their order."""

TUTORIAL = DOCS / "getting-started.md"

CONTINUES = {
    *("application", "calls", "coming-from", "dashboard", "deploying", "handlers", "limits", "middleware"),
    *("model-changes", "mysql", "postgresql", "retries", "schedules", "sqlite", "tables", "tasks", "testing"),
    *("transactions", "workers", "workflow-versions", "workflows"),
}
"""Pages that use the names of the tutorial's `shop.py`, with an empty database."""

AFTER_THE_TUTORIAL = {"analysis", "monitoring", "troubleshooting"}
"""Pages that also use the calls which the tutorial has sent."""

CONTINUES_THE_DATA_LAYER = {"coming-from-redis", "keys", "model-rules", "models", "queues", "typed-cache"}
"""Pages that import the `database.py` of the tutorial for the data layer, with empty tables."""


def blocks_to_run(page: Path) -> list[Block]:
    """Return the blocks of a page, after the blocks of the tutorial on which the page builds."""
    data_layer = blocks_of(DOCS / "data-layer.md")
    if page.stem == "migrations":
        set_up = takewhile(lambda block: block.title or block.language == "sh", data_layer)
        return [*set_up, *blocks_of(page)]
    if page.stem == "notebooks":
        return [*data_layer, *blocks_of(DOCS / "models.md"), *blocks_of(page)]
    if page.stem in CONTINUES_THE_DATA_LAYER:
        [database] = [block for block in data_layer if block.title == "database.py"]
        create_tables = "import database\ndatabase.Base.metadata.create_all(database.engine)\n"
        return [database, replace(database, title=None, code=create_tables), *blocks_of(page)]
    if page.stem not in CONTINUES | AFTER_THE_TUTORIAL:
        return blocks_of(page)
    shop, first_run, *later = (block for block in blocks_of(TUTORIAL) if block.language == "python")
    imports = shop.code.partition("\nclass ")[0]
    names = "from shop import Base, Order, SessionLocal, confirm, engine, tasks, worker\n"
    earlier = [shop, replace(shop, title=None, code=imports + names), first_run]
    return earlier + (later if page.stem in AFTER_THE_TUTORIAL else []) + blocks_of(page)


RUNNABLE = [page for page in PAGES if any(block.language in ("python", "sh") for block in blocks_of(page))]
"""The pages with code that a reader can run."""

WITH_PYTHON = [page for page in RUNNABLE if any(block.language == "python" for block in blocks_of(page))]


def python_files_of(page: Path) -> dict[str, str]:
    """Return the Python code of a page for a type checker, by the name of its file."""
    blocks = [block for block in blocks_to_run(page) if block.language == "python"]
    files = {block.title: block.code for block in blocks if block.title}
    # The blocks without a title share their names, like the cells of a notebook.
    files["blocks_to_run_the_page.py"] = "\n".join(block.code for block in blocks if not block.title)
    return files
