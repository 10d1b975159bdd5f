"""Replaces parts of SQL statements, so that tests can show that they detect a wrong one."""

from typing import Any

import pytest

from qstore.backends.sql import Statement

__all__ = ["broken"]


def broken(monkeypatch: pytest.MonkeyPatch, statements: Any, name: str, right: str, wrong: str) -> None:
    """Replace a part of a statement, or of each statement in a list."""
    found = getattr(statements, name)
    texts = [each.text for each in (found if isinstance(found, (list, tuple)) else [found])]
    assert all(right in text for text in texts)
    replaced = [Statement(text.replace(right, wrong)) for text in texts]
    monkeypatch.setattr(statements, name, replaced if isinstance(found, (list, tuple)) else replaced[0])
