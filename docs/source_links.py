"""A hook of MkDocs. The site does not contain the source, so it shows a link to a module or notebook as its path."""

# ruff: noqa: INP001  MkDocs loads this file by its path

import re


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace the links to modules and notebooks in the text of a page."""
    return re.sub(r"\[[^\]]+]\(\.\./((?:qstore|tests)/[\w/]+\.py|examples/\w+\.ipynb)\)", r"`\1`", markdown)
