"""The entries of the API reference."""

import re
from inspect import ismodule

from tests.support.manual import DOCS, text_of

PAGE = "\n".join(map(text_of, [DOCS / "api.md", *sorted((DOCS / "api").glob("*.md"))]))
"""The text of all its pages."""

ENTRY = re.compile(r"(?m)^::: (\S+)\n((?: +.*\n)*)")


def shown_members(entry: object, options: str) -> list[str]:
    if listed := re.search(r"members: \[(.*)]", options):
        return listed[1].split(", ")
    hidden = re.findall(r'"!(.*?)"', options) or ["^_"]
    members = dir(entry)
    if ismodule(entry):
        members = [name for name in members if getattr(getattr(entry, name), "__module__", "") == entry.__name__]
    return [name for name in members if not any(re.search(each, name) for each in hidden)]
