"""On PostgreSQL, deleting expired keys never disturbs the caller's transaction, or another one."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Connection, Engine, text

from qstore.localkv import sweep
from tests.support.shop import STORES, shop_on

pytestmark = pytest.mark.postgresql


EXPIRED = text("SELECT key FROM qstore_localkv_kv WHERE key LIKE 'expired%' ORDER BY key")


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    """A store with two expired keys, in which each write sweeps."""
    monkeypatch.setattr(sweep, "INTERVAL", 1)
    with shop_on("postgresql", tmp_path, "localqueue", awaited=False) as shop:
        with shop.engine.begin() as connection:
            connection.execute(text("INSERT INTO qstore_localkv_kv VALUES ('expired 1', '', 1), ('expired 2', '', 1)"))
        yield shop.engine


def put(connection: Connection, key: str) -> None:
    connection.execute(text("SET lock_timeout = '1s'"))
    STORES.localkv(connection).put(key, b"new")


def expired(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return list(connection.scalars(EXPIRED))


def test_transaction_locks_no_expired_key_before_its_commit_and_skips_locked_ones(engine: Engine) -> None:
    with engine.connect() as one, engine.connect() as other:
        put(one, "key")
        put(other, "expired 1")
        one.commit()
        assert expired(engine) == ["expired 1"]
        other.commit()
    assert STORES.localkv(engine).get("expired 1") == b"new"


def test_sweep_that_fails_does_not_fail_the_commit(engine: Engine) -> None:
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as connection:
        put(connection, "key")
        with engine.begin() as other:
            other.execute(text("UPDATE qstore_localkv_kv SET expires_at = NULL WHERE key = 'expired 1'"))
        connection.commit()
    assert expired(engine) == ["expired 1", "expired 2"]
    assert STORES.localkv(engine).get("key") == b"new"


@pytest.mark.parametrize(("level", "left"), [("AUTOCOMMIT", 0), ("REPEATABLE READ", 0), ("SERIALIZABLE", 2)])
def test_only_a_serializable_transaction_does_not_sweep(engine: Engine, level: str, left: int) -> None:
    with engine.connect().execution_options(isolation_level=level) as connection:
        put(connection, "key")
        connection.commit()
    assert len(expired(engine)) == left
