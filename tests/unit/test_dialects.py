"""The higher layers use `backend_of` and the methods of `Dialect`, and never ask which database they have."""

import re
from pathlib import Path

import pytest

import qstore

pytestmark = pytest.mark.slow


KNOWS_DIALECT = re.compile(
    r"""["'](sqlite|postgres(ql)?|turso|mysql|mariadb)["']"""
    r"""|\b(is_(server|sqlite|postgres\w*)|has_one_writer|on_turso|DIALECTS)\b"""
    r"|(dialect|engine)\.(name|driver) |^\s*(from|import) .*(sqlite|postgres|psycopg|asyncpg|mysql|MYSQL)"
    r"|PRAGMA|\bpg_\w+\("
)


def test_higher_layers_know_no_dialect():
    for package in ("worker", "tasks", "calls", "cli", "dashboard"):
        files = Path(qstore.__file__).with_name(package).rglob("*.py")
        lines = [(path.name, line) for path in files for line in path.read_text(encoding="utf-8").splitlines()]
        assert lines
        assert [each for each in lines if KNOWS_DIALECT.search(each[1])] == []
