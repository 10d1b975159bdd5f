"""The revision `localkv.v2` on turso."""

from pathlib import Path

import pytest

from qstore import NATIVE, migrate, open_engine
from tests.migration.key_versions import V1, V2, assert_format, file_of_another_program, run

pytest.importorskip("turso", reason="the extra test-all contains it")

pytestmark = pytest.mark.slow


def test_a_file_goes_to_v2_and_back_while_it_is_open(tmp_path: Path) -> None:
    engine = open_engine(f"sqlite+turso:///{file_of_another_program(tmp_path, V1)}")
    try:
        for marker, change in ((V2, migrate.upgrade), (V1, migrate.downgrade)):
            change(engine, to=marker)
            assert_format(engine, marker, NATIVE)
            assert run(engine, "SELECT key, value, expires_at FROM kv") == [("a", b"1", None)]
            assert migrate.check(engine) == ()
    finally:
        engine.dispose()
