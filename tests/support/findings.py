"""The findings of `doctor`, and files with problems."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from qstore import doctor

USUAL_HINTS = ("SQLite bug", "no activity store")
"""The first depends on the SQLite of the machine. Each `mount` without arguments has the second."""


def kinds(target: Any) -> dict[str, str]:
    """Return the sentence of each kind of finding. Leaves out the hints that healthy stores can have."""
    return {each.kind: str(each) for each in doctor(target) if each.kind not in USUAL_HINTS}


def by_hand(path: Path, *statements: str) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement)
