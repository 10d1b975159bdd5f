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

OWN_A_DIALECT = {f"calls/limits/{name}.py" for name in ("databases", "mysql", "postgresql", "sqlite")}


def test_higher_layers_know_no_dialect():
    root = Path(qstore.__file__).parent
    for package in ("worker", "tasks", "calls", "cli", "dashboard"):
        files = [
            path for path in (root / package).rglob("*.py") if path.relative_to(root).as_posix() not in OWN_A_DIALECT
        ]
        lines = [(path.name, line) for path in files for line in path.read_text(encoding="utf-8").splitlines()]
        assert lines
        assert [each for each in lines if KNOWS_DIALECT.search(each[1])] == []
