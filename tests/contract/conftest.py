"""Fixtures of the contract suite."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.contract.filled import READS, WRITES
from tests.contract.formats import V1, V2
from tests.contract.locks import IMPATIENT
from tests.support.backends import IN_CI, Backend, parameters
from tests.support.hosts import ASYNC_HOSTS, SYNC_HOSTS, Host, host_of


@pytest.fixture(params=[V1, pytest.param(V2, marks=pytest.mark.slow)])
def kv_format(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return each format of the localkv, and let the back ends of the test create it."""
    monkeypatch.setattr(Backend, "kv_format", request.param)
    return str(request.param)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Drop the cases that would repeat an operation of a queue for the second format of the localkv."""
    of_queues = {name for name, (store, _) in (WRITES | READS).items() if store != "localkv"}

    def is_repeated(item: pytest.Item) -> bool:
        values = item.callspec.params if hasattr(item, "callspec") else {}
        return values.get("kv_format") == V2 and values.get("write", values.get("read")) in of_queues

    items[:] = [item for item in items if not is_repeated(item)]


@pytest.fixture(params=parameters(IMPATIENT, (*IN_CI, "host")))
def impatient_backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    """Return each back end with a short lock timeout."""
    with closing(IMPATIENT[request.param](tmp_path)) as backend:
        yield backend


DEFAULT_HOSTS = (SYNC_HOSTS[1], SYNC_HOSTS[2], ASYNC_HOSTS[1])
"""A Session and an AsyncSession on an engine with SQLAlchemy's defaults, and a Connection with the BEGIN recipe."""


@pytest.fixture(
    params=[
        pytest.param(
            host, marks=() if host in DEFAULT_HOSTS else pytest.mark.exhaustive, id=f"{host[0]}, {host[1].__name__}"
        )
        for host in (*SYNC_HOSTS, *ASYNC_HOSTS)
    ]
)
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Host]:
    """Return an application's transaction, for each kind of bind that a repository accepts."""
    with closing(host_of(tmp_path, *request.param)) as host:
        yield host
