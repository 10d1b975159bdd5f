"""Additional columns on PostgreSQL, and a read-only database."""

from contextlib import closing
from pathlib import Path
from typing import cast

import pytest

from qstore import BackendUnsupported, InvalidInput
from qstore.formats import FORMATS
from qstore.localkv.postgresql.operations import delete_expired
from tests.contract.contents import unchanged
from tests.contract.filled import WRITES, fill
from tests.support.backends import (
    BACKENDS,
    ON_A_SERVER,
    STORES,
    Backend,
    ManualClock,
    PostgresBackend,
    ServerBackend,
    parameters,
)
from tests.support.events import claim, event

pytestmark = pytest.mark.postgresql


@pytest.mark.parametrize("write", [write for write, (store, _) in WRITES.items() if store == "transport"])
def test_after_each_write_the_group_rows_match_their_messages(
    server_backend: Backend, clock: ManualClock, write: str
) -> None:
    filled = fill(server_backend, clock)
    _, call = WRITES[write]
    call(server_backend.transport(clock=clock), filled)
    _assert_repair_changes_nothing(server_backend)


def test_in_any_history_of_writes_the_group_rows_match_their_messages(
    server_backend: Backend, clock: ManualClock
) -> None:
    transport = server_backend.transport(clock=clock)
    transport.publish_many((f"g{n % 3}", event(str(n)), n % 5) for n in range(9))
    for n in range(12):
        lease = claim(transport, visibility=60)
        (transport.ack, transport.nack, lambda lease: transport.nack(lease, 10))[n % 3](lease)
        transport.publish(f"g{n % 4}", event("later"))
        _assert_repair_changes_nothing(server_backend)
        clock.advance(11)
        if n % 2:
            claim(transport, visibility=1)
            clock.advance(2)


def _assert_repair_changes_nothing(backend: Backend) -> None:
    """Assert that a check finds nothing, and that a repair restores the leases in the group rows."""
    differences = FORMATS["transport"].schemas["postgresql"].differences
    assert differences is not None
    assert backend.sql("transport", f"({differences})") == []  # the parentheses include groups without messages
    leases = "SELECT group_id, last_claimed_at, priority, holder, until FROM {groups} AS g ORDER BY 1"
    before, messages = backend.sql("transport", leases), backend.sql("transport", "SELECT * FROM {messages}")
    backend.by_hand("transport", "UPDATE {groups} SET holder = 'x', until = 0, parked_until = 0")
    assert backend.sql("transport", leases) == before
    assert sorted(backend.sql("transport", "SELECT * FROM {messages}")) == sorted(messages)


def test_a_clock_is_refused_because_the_server_has_its_own(server_backend: Backend) -> None:
    for store in STORES:
        with pytest.raises(InvalidInput, match="clock") as caught:
            getattr(server_backend, store)(clock=lambda: 0.0)
        assert caught.value.field == "clock"


def test_lazy_deletion_keeps_a_key_that_was_put_again_in_the_meantime(tmp_path: Path) -> None:
    """A read that finds an expired key calls this function later."""
    with closing(PostgresBackend(tmp_path)) as backend:
        kv = backend.localkv()
        kv.put("k", b"new")
        kv._database.write(delete_expired, "k")
        assert kv.get("k") == b"new"
        kv.put("k", b"old", ttl=0)
        kv._database.write(delete_expired, "k")
        assert backend.sql("localkv", "SELECT key FROM {kv}") == []


@pytest.mark.parametrize("kind", parameters(ON_A_SERVER))
def test_a_read_only_database_can_be_read_and_refuses_writes(tmp_path: Path, clock: ManualClock, kind: str) -> None:
    """For example, a standby server. Expired keys are not deleted there."""
    with closing(PostgresBackend(tmp_path)) as backend:
        filled = fill(backend, clock)
        backend.sql("transport", f"ALTER DATABASE {backend.url.database} SET default_transaction_read_only = on")
        with closing(cast(type[ServerBackend], BACKENDS[kind])(tmp_path, backend.url)) as reader:
            kv = reader.localkv(clock=clock)
            with unchanged(backend, *STORES):
                assert (kv.get("live"), kv.get("expired")) == (b"v", None)
                assert (kv.exists("live"), kv.exists("expired")) == (True, False)
                assert kv.scan_prefix("").items == list(kv.iter_prefix("")) == [("live", b"v")]
                for store, call in WRITES.values():
                    with pytest.raises(BackendUnsupported, match="read-only"):
                        call(getattr(reader, store)(clock=clock), filled)
