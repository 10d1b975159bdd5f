"""An empty database of each kind that has fields, which includes turso."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine

from tests.support.databases import empty_database


@contextmanager
def engine_on(database: str, path: Path) -> Iterator[Engine]:
    if database != "turso":
        with empty_database(database, path) as engine:
            yield engine
        return
    pytest.importorskip("turso", reason="the extra test-all contains it")
    engine = create_engine(f"sqlite+qstore_turso:///{path}")
    try:
        yield engine
    finally:
        engine.dispose()
