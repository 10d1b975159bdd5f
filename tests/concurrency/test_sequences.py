"""Random calls that run one after another return what the model of the store expects, on every back end."""

from pathlib import Path
from typing import Any

import pytest

from qstore.localkv.sqlite import statements as localkv
from qstore.localqueue.postgresql import statements as localqueue_on_a_server
from qstore.localqueue.sqlite import statements as localqueue
from qstore.transport.postgresql import claims as claims_on_a_server
from qstore.transport.postgresql import statements as transport_on_a_server
from qstore.transport.sqlite import statements as transport
from tests.concurrency.broken_statements import broken
from tests.concurrency.harness.sequences import STORES, run_sequence
from tests.support.backends import CHOSEN, IN_CI, ON_FILES, backend_of, parameters
from tests.support.histories import chosen
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive_if(kind=["mysql session", "async session", "asyncpg session"])
@pytest.mark.parametrize("kind", parameters(CHOSEN, IN_CI))
@pytest.mark.parametrize("store", STORES)
def test_each_call_returns_what_the_model_expects(store: str, kind: str, tmp_path: Path) -> None:
    for seed in chosen(12 if kind in ON_FILES and "turso" not in kind else 4):
        (tmp_path / f"{seed}").mkdir()
        with backend_of(kind, tmp_path / f"{seed}") as backend:
            run_sequence(backend, store, seed)


BROKEN: dict[str, tuple[str, Any, str, str, str]] = {
    "an ack without a fence": ("transport", transport, "ACK", "lock_expiry = :lock_expiry", ":lock_expiry > 0"),
    "a nack with a stale lease": (
        "transport",
        transport,
        "UPDATE_LEASE",
        "lock_expiry = :lock_expiry",
        ":lock_expiry > 0",
    ),
    "a second message of a group": ("transport", transport, "NEXT", "AND locked_until IS NULL", ""),
    "a lease that expires too early": ("transport", transport, "CLAIM_MESSAGE", ":lock_expiry", ":lock_expiry - 1"),
    "groups in the wrong order": ("transport", transport, "NEXT", "ORDER BY last_claimed_at, ", "ORDER BY "),
    "an ignored priority": ("transport", transport, "NEXT", ":min_priority <=", "0 * :min_priority <="),
    "an empty group that stays": ("transport", transport, "ACK_GROUP", "WHERE group_id", "WHERE 0 AND group_id"),
    "uncounted attempts": ("transport", transport, "SET_ATTEMPTS", "attempts = :attempts", "attempts = 0 * :attempts"),
    "a key that expires too late": ("localkv", localkv, "SCAN", "expires_at > :now", "expires_at >= :now"),
    "a conditional put that fails": ("localkv", localkv, "PUT_IF_ABSENT", "<= :now", "<= :now - 900"),
    "a put that keeps the expiry": ("localkv", localkv, "PUT", ", expires_at = :expires_at", ""),
    "an iteration that skips keys": ("localkv", localkv, "SCAN_AFTER", "LIMIT :limit", "LIMIT :limit OFFSET 1"),
    "a message that is due too late": ("localqueue", localqueue, "DUE", "enqueued_at <= :now", "enqueued_at < :now"),
    "messages out of order": ("localqueue", localqueue, "DUE", "ORDER BY enqueued_at, id", "ORDER BY id DESC"),
    "an ack by the id alone": ("localqueue", localqueue, "ACK", "receipt_handle = :receipt", ":receipt <> ''"),
    "a nack without a receipt": (
        "localqueue",
        localqueue,
        "HIDE",
        "= :visible_at",
        "= :visible_at, receipt_handle = 1",
    ),
    "an attempt without a count": ("localqueue", localqueue, "RECEIVE", "attempt + 1", "max(attempt, 1)"),
}

BROKEN_ON_A_SERVER: dict[str, tuple[str, Any, str, str, str]] = {
    "groups in the wrong order": (
        *("transport", claims_on_a_server, "CLAIMS"),
        *("ORDER BY g.last_claimed_at, g.head LIMIT", "ORDER BY g.head LIMIT"),
    ),
    "a lease that expires too early": (
        *("transport", claims_on_a_server, "CLAIMS"),
        *("WHEN g.until >= (", "WHEN g.until > ("),
    ),
    "a nack with a stale lease": (
        *("transport", transport_on_a_server, "UPDATE_LEASE"),
        *("AND g.until = CAST(:lock_expiry AS double precision)", "AND CAST(:lock_expiry AS float8) > 0"),
    ),
    "messages out of order": (
        *("localqueue", localqueue_on_a_server, "RECEIVE"),
        *("ORDER BY m.enqueued_at, m.id", "ORDER BY m.id DESC"),
    ),
    "a message that is due too late": (
        *("localqueue", localqueue_on_a_server, "RECEIVE"),
        *("m.visible_at <= t.now", "m.visible_at < t.now"),
    ),
}


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *(("opened", name) for name in BROKEN),
        *(on_postgresql(pytest.param("postgres", name)) for name in BROKEN_ON_A_SERVER),
    ],
)
def test_sequences_detect_a_wrong_statement(
    kind: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, *statement = (BROKEN if kind == "opened" else BROKEN_ON_A_SERVER)[name]
    broken(monkeypatch, *statement)
    for seed in range(100):
        (tmp_path / f"{seed}").mkdir()
        with backend_of(kind, tmp_path / f"{seed}") as backend:
            try:
                run_sequence(backend, store, seed)
            except AssertionError:
                return
    pytest.fail("the wrong statement was not detected")
