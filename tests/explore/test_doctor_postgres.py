"""`doctor` finds problems of a PostgreSQL server."""

import pytest
from sqlalchemy import create_engine

from qstore import Naming, migrate
from qstore.explore.doctor import server
from tests.support import postgres
from tests.support.findings import kinds

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


def test_doctor_checks_the_settings_of_a_server() -> None:
    url = postgres.database()
    found = kinds(url)
    assert "fsync is off" in found.pop("durability")  # the server of the tests runs without fsync
    assert found == {}
    with postgres.connect(url) as connection:
        connection.execute(f"ALTER DATABASE {url.database} SET default_transaction_isolation = 'serializable'")
        assert "serializable by default" in kinds(url)["isolation level"]
        engine = create_engine(url)
        assert "isolation level" in kinds(engine)
        migrate.downgrade(engine, naming=Naming("qstore_"))
        engine.dispose()
    assert "no store" in kinds(url)["cannot be opened"]
    postgres.drop(url)


def test_doctor_reports_an_old_transaction_that_only_holds_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its worker hangs between two statements. With READ COMMITTED, it then has no snapshot."""
    monkeypatch.setattr(server, "LONG", 1)
    url = postgres.database()
    with postgres.connect(url) as holder:
        holder.execute("BEGIN")
        holder.execute("INSERT INTO qstore_localkv_kv VALUES ('k', '', NULL)")
        holder.execute("SELECT pg_sleep(1.1)")
        assert f"pg_terminate_backend({holder.info.backend_pid})" in kinds(url)["old snapshot"]
        holder.execute("ROLLBACK")
        assert "old snapshot" not in kinds(url)
    postgres.drop(url)


def test_doctor_reports_an_old_transaction_and_its_dead_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """VACUUM cannot remove the dead rows before the transaction ends, and claims have to read them."""
    monkeypatch.setattr(server, "LONG", 1)
    monkeypatch.setattr(server, "MANY_DEAD", 20)
    url = postgres.database()
    with postgres.connect(url) as holder, postgres.connect(url) as writer:
        if writer.info.server_version < 15_00_00:
            pytest.skip("PostgreSQL 14 cannot write its statistics at once")
        holder.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        holder.execute("SELECT pg_sleep(1.1)")
        writer.execute("INSERT INTO qstore_localkv_kv SELECT n::text, '', NULL FROM generate_series(1, 100) AS n")
        writer.execute("DELETE FROM qstore_localkv_kv")
        writer.execute("SELECT pg_stat_force_next_flush()")
        writer.execute("VACUUM qstore_localkv_kv")
        found = kinds(url)
        assert f"process {holder.info.backend_pid}" in found["old snapshot"]
        assert "qstore_localkv_kv has 100 dead rows and 0 live ones" in found["dead rows"]
        holder.execute("ROLLBACK")
        writer.execute("VACUUM qstore_localkv_kv")
        assert not {"old snapshot", "dead rows"} & kinds(url).keys()
    postgres.drop(url)


def test_doctor_names_the_process_that_has_locked_a_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example a migration that hangs. Then `doctor` cannot read the table either."""
    monkeypatch.setattr(server, "LOCKED", 0)
    url = postgres.database()
    engine = create_engine(url, connect_args={"options": "-c lock_timeout=100"})
    with postgres.connect(url) as holder:
        holder.execute("BEGIN")
        holder.execute("LOCK TABLE qstore_localqueue_messages")
        found = kinds(engine)
        assert "Nothing was changed" in found["cannot be opened"]
        assert "has locked the table qstore_localqueue_messages" in found["write lock"]
        assert f"SELECT pg_terminate_backend({holder.info.backend_pid})" in found["write lock"]
    engine.dispose()
    postgres.drop(url)
