"""The old names work, and warn at the line of the caller."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, func, select

import qstore
from qstore import Event, LocalQueueRepository, Naming, TransportRepository, deprecated, migrate
from qstore.testing import ManualClock
from tests.releases.versions import lay_out, need_commit, unpack
from tests.support.backends import TWINS
from tests.support.situations import disposed, host_engine, new_store

REPOSITORIES = [*TWINS, *TWINS.values()]


@contextmanager
def warns(advice: str) -> Iterator[None]:
    """Expect one warning, which points at this file."""
    with pytest.warns(DeprecationWarning, match=advice) as caught:
        yield
    assert [each.filename for each in caught] == [__file__]


async def result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@pytest.mark.parametrize("kind", REPOSITORIES)
def test_open_passes_engine_on_as_backend(kind: Any, tmp_path: Path) -> None:
    async def main() -> None:
        with warns(r"open\(engine=...\) is deprecated: use backend="):
            opening = kind.open(tmp_path, engine="sqlite")
        await result((await result(opening)).close())

    asyncio.run(main())
    with warns("use backend="), pytest.raises(qstore.InvalidInput, match="backend"):
        kind.open(tmp_path, engine="unknown")
    with pytest.raises(TypeError, match="pass only backend="):
        kind.open(tmp_path, engine="sqlite", backend="sqlite")


@pytest.mark.parametrize("kind", [kind for kind in REPOSITORIES if "Transport" not in kind.__name__])
def test_open_accepts_data_dir_or_url(kind: Any, tmp_path: Path) -> None:
    async def main() -> None:
        with warns("use target="):
            opening = kind.open(data_dir_or_url=tmp_path)
        await result((await result(opening)).close())

    asyncio.run(main())
    assert len(list(tmp_path.glob("*.sqlite"))) == 1


@pytest.mark.parametrize("kind", [LocalQueueRepository, qstore.AsyncLocalQueueRepository])
def test_the_queue_accepts_receipt_handles_by_their_old_keywords(kind: Any, tmp_path: Path) -> None:
    async def main() -> None:
        queue = await result(kind.open(tmp_path))
        await result(queue.send_many(["a", "b", "c"]))
        a, b, c = (message.receipt_handle for message in await result(queue.receive(3)))
        with warns("use message="):
            await result(queue.ack(receipt_handle=a))
        with warns("use messages="):
            await result(queue.ack_many(receipt_handles=[b]))
        with warns("use message="):
            await result(queue.nack(receipt_handle=c))
        [again] = await result(queue.receive(3))
        assert again.payload == "c"
        await result(queue.ack(message=again))
        assert await result(queue.purge()) == 0
        await result(queue.close())

    asyncio.run(main())


@pytest.mark.parametrize("naming", [Naming(), Naming("jobs_")])
def test_a_place_has_found_and_tables(naming: Naming, tmp_path: Path) -> None:
    with disposed(host_engine(tmp_path / "store.sqlite")) as engine:
        migrate.upgrade(engine, naming=naming, stores=["transport"])
        TransportRepository(engine, naming=naming).publish("g", Event(kind="k"))
        with qstore.open_view(engine) as view, engine.begin() as connection:
            place = view.place("transport")
            with warns("view.models"):
                tables = place.tables
            assert [table.name for table in tables] == [naming.name("transport", it) for it in ("groups", "messages")]
            assert [connection.scalar(select(func.count()).select_from(table)) for table in tables] == [1, 1]
            with warns(r"place.state\(\)"):
                found = place.found()
            assert (found.present, found.complete, found.stateless, [*found.lacking]) == (True, True, False, [])
            assert found.revisions == set(migrate.current(engine, naming=naming)) - {"activity.v1.1"}
            assert "dead_letters" in found.added

            connection.exec_driver_sql(f"DROP TABLE {(lost := naming.name('transport', 'dead_letters'))}")
            connection.commit()
            with warns(r"place.state\(\)"):
                found = place.found()
            assert (found.complete, lost in found.lacking, "dead_letters" in found.added) == (False, True, False)


@pytest.mark.slow
def test_explain_has_the_time_of_an_expired_lease_under_both_keys(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path, clock=ManualClock(1_700_000_000)) as transport:
        transport.publish("g", Event(kind="k"))
        lease = transport.claim("worker", 1)
    assert lease is not None
    printed = subprocess.check_output([sys.executable, "-m", "qstore", "explain", tmp_path, "g", "--json"])
    assert json.loads(printed)["lapsed"] == json.loads(printed)["expired"] == lease.lock_expiry


def test_store_of_names_the_store_in_a_file(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv").rename(tmp_path / "other.sqlite")
    with warns("open_view"):
        assert deprecated.store_of(str(path)) == "localkv"


def test_version_location_is_the_directory_of_the_revisions() -> None:
    with warns("autogenerate"):
        assert list(Path(deprecated.version_location()).rglob("*transport*.py"))


def test_the_filters_for_alembic_accept_everything() -> None:
    with warns("remove it"):
        assert deprecated.include_name(MetaData())("qstore_version", "table", {})
    with warns("remove it"):
        assert deprecated.include_object(Naming("jobs_"))(None, "jobs_localkv_kv", "table", True, None)


TAKE_AND_PICKLE = """
import os, pickle, sys, qstore
assert qstore.__file__.startswith(os.getcwd())
with qstore.TransportRepository.open("transport.sqlite") as transport, qstore.LocalQueueRepository.open(".") as queue:
    transport.publish("g", qstore.Event(kind="k"))
    queue.send({"a": 1})
    for timeout in (0.001, 600):
        while (lease := transport.claim("worker", timeout)) is None:
            pass
        while not (messages := queue.receive(visibility_timeout=timeout)):
            pass
    [message] = messages
    sys.stdout.buffer.write(pickle.dumps((lease, message, lease.lock_expiry, message.receipt_handle)))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("release", "attempt", "expired"), [("02f065f", 1, False), ("11ec57e", 2, True)])
def test_a_lease_and_a_message_that_a_release_has_pickled_load_whole(
    release: str, attempt: int, expired: bool, tmp_path: Path
) -> None:
    """02f065f did not count the attempts of a lease, and did not record how a delivery ended."""
    need_commit(release)
    lay_out(unpack(release, tmp_path / "source"), tmp_path)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    pickled = subprocess.check_output([sys.executable, "-c", TAKE_AND_PICKLE], cwd=tmp_path, env=environment)

    lease, message, *fences = pickle.loads(pickled)
    assert [lease.lock_expiry, message.receipt_handle] == fences
    assert (lease.group_id, lease.worker_id, lease.event.kind) == ("g", "worker", "k")
    assert (lease.attempt, lease.previous_lease_expired) == (attempt, expired)
    assert (message.payload, message.attempt, message.previous_lease_expired) == ({"a": 1}, 2, expired)
    assert pickle.loads(pickle.dumps((lease, message))) == (lease, message)
