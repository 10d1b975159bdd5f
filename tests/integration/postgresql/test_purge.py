"""`purge_expired` beside a transaction that writes expired keys again."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from qstore import LocalKvRepository
from qstore.localkv import batches
from tests.support import postgres
from tests.support.conditions import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]

WAITING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.mark.parametrize("renewed", [["1"], ["1", "2"]], ids=["part of a batch", "whole batch"])
def test_purge_keeps_the_keys_that_are_written_meanwhile_and_deletes_all_others(engine, monkeypatch, renewed):
    monkeypatch.setattr(batches, "BATCH", 2)
    kv = LocalKvRepository(engine)
    with ThreadPoolExecutor(1) as threads, postgres.connect(engine.url) as observer:
        observer.execute(
            "INSERT INTO qstore_localkv_kv (key, value, expires_at) SELECT n, '', n FROM generate_series(1, 7) n"
        )
        with postgres.connect(engine.url) as writer, writer.transaction():
            writer.execute("UPDATE qstore_localkv_kv SET expires_at = NULL WHERE key = ANY (%s)", [renewed])
            purge = threads.submit(kv.purge_expired)
            wait_until(lambda: observer.execute(WAITING).fetchone())
        assert purge.result(PATIENCE) == 7 - len(renewed)
    assert [key for key, _ in kv.iter_prefix("")] == renewed
