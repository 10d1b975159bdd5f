"""The README, the pages in `docs/`, and their code blocks."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

__all__ = ["DOCS", "PAGES", "README", "ROOT", "RUNNABLE", "Block", "blocks_of", "blocks_to_run", "text_of"]

ROOT = Path(__file__).parent.parent.parent
DOCS = ROOT / "docs"
README = ROOT / "README.md"
PAGES = [README, *sorted(DOCS.rglob("*.md"))]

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


CONTINUES = {
    **dict.fromkeys(
        ("alerts", "back-up", "find-a-stuck-call", "metrics", "middleware", "query-in-a-notebook"),
        DOCS / "getting-started.md",
    ),
    "dashboard": DOCS / "how-to" / "open-the-dashboard.md",
}
"""Pages that use the application of another page."""


def blocks_to_run(page: Path) -> list[Block]:
    """Return the blocks of a page, after the Python blocks of the page that it continues."""
    earlier = blocks_of(CONTINUES[page.stem]) if page.stem in CONTINUES else []
    return [block for block in earlier if block.language == "python"] + blocks_of(page)


RUNNABLE = [page for page in PAGES if any(block.language in ("python", "sh") for block in blocks_of(page))]
"""The pages with code that a reader can run."""
