"""Fails a test that uses a server without its marker. `--db` would otherwise miss the test."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

_refused: set[str] = set()


@contextmanager
def only(markers: set[str]) -> Iterator[None]:
    """Refuse the servers that the markers of a test do not name. A test of MySQL can compare it with PostgreSQL."""
    if "mysql" not in markers:
        _refused.update({"postgresql", "mysql"} - markers)
    try:
        yield
    finally:
        _refused.clear()


def require_marker(server: str) -> None:
    if server in _refused:
        pytest.fail(f"this case uses a server: add `pytest.mark.{server}` to its parameter, test or file")
