"""Whether an engine's event listeners see the statements of the stores depends only on who created the engine."""

from pathlib import Path

from sqlalchemy import create_engine, event

from qstore import LocalKvRepository, migrate, open_engine
from tests.support.situations import disposed


def test_listeners_on_the_applications_engine_see_every_statement(tmp_path: Path) -> None:
    with disposed(create_engine(f"sqlite:///{tmp_path / 'localkv.sqlite'}")) as engine:
        migrate.upgrade(engine, stores=("localkv",))
        seen: list[str] = []
        event.listen(engine, "before_cursor_execute", lambda *args: seen.append(args[2]))
        kv = LocalKvRepository(engine)
        kv.get("k")
        assert any("SELECT" in statement for statement in seen)
        kv.put("k", b"v")
        assert any("INSERT INTO" in statement for statement in seen)


def test_listeners_on_an_engine_from_open_engine_see_only_the_applications_statements(tmp_path: Path) -> None:
    with disposed(open_engine(tmp_path / "localkv.sqlite")) as engine:
        migrate.upgrade(engine, stores=("localkv",))
        seen: list[str] = []
        event.listen(engine, "before_cursor_execute", lambda *args: seen.append(args[2]))
        kv = LocalKvRepository(engine)
        kv.put("k", b"v")
        assert kv.get("k") == b"v"
        assert seen == []
        with engine.connect() as connection:
            connection.exec_driver_sql("SELECT 1")
        assert seen == ["SELECT 1"]
