"""URLs of servers, with passwords and drivers, and databases with an unsupported encoding. Cases H23 and H34."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import URL, Engine, MetaData, NullPool, create_engine, event, inspect

import qstore.alembic_operations  # noqa: F401  registers create_qstore
from qstore import (
    BackendUnsupported,
    Event,
    FormatError,
    InvalidInput,
    LocalKvRepository,
    Naming,
    QstoreError,
    TransportRepository,
    migrate,
    mount,
)
from qstore.transfer import copy
from tests.support import postgres
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


@pytest.mark.parametrize(
    "target",
    [
        "postgresql+psycopg:///nowhere?host=/nonexistent&user=u&password=SECRET",
        "postgresql+psycopg://u:SECRET@/nowhere?host=/nonexistent",
        "postgresql+psycopg2://u:SECRET@/nowhere?host=/nonexistent",
        "postgresql+psycopg://u:SECRET@localhost/nowhere?bogus=1",
        "postgresql://u:SECRET@localhost:x/nowhere",
        "postgresql://u:pa@ss:SECRET@localhost/nowhere",
        "oracle://u:SECRET@localhost/nowhere",
    ],
)
def test_no_error_contains_the_password(target: str) -> None:
    with pytest.raises(Exception) as caught:  # noqa: PT011  any error is possible
        TransportRepository.open(target).close()
    error: BaseException | None = caught.value
    while error is not None:
        assert "SECRET" not in f"{error} {error!r} {vars(error)}"
        error = error.__cause__ or error.__context__


def test_an_invalid_url_raises_invalid_input() -> None:
    with pytest.raises(InvalidInput):
        TransportRepository.open("postgresql://u:p@localhost:x/nowhere").close()


def test_no_repr_or_error_contains_a_password_from_the_query_of_the_url() -> None:
    url = postgres.database()
    secret = url.set(username=None, query={**url.query, "user": url.username or "postgres", "password": "SECRET"})
    engine = create_engine(secret)
    kv = LocalKvRepository(engine, naming=Naming("elsewhere_"))
    assert "SECRET" not in repr(kv)
    with pytest.raises(FormatError) as caught:
        kv.get("k")
    engine.dispose()
    assert "SECRET" not in str(caught.value)


def made_and_used(engine: Engine) -> None:
    migrate.upgrade(engine, naming=MOUNTED)
    TransportRepository(engine, naming=MOUNTED, event_type=str).publish("😀", "😀")


# SQLAlchemy 2.0 does not close a connection if it fails to read the version of the server.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_a_database_with_an_encoding_other_than_utf8_is_refused(encoding: str) -> None:
    """Each back end must be able to store the same text."""
    url = postgres.empty_database()
    with postgres.connect(postgres.server()) as connection:
        name = f"{url.database}_encoded"
        connection.execute(
            f"CREATE DATABASE {name} ENCODING '{encoding}' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0".encode()
        )
    engine = create_engine(url.set(database=name))
    try:
        with pytest.raises(QstoreError, match="UTF"):
            made_and_used(engine)
    finally:
        engine.dispose()


def test_other_connection_errors_are_not_reported_as_encoding_errors(url: URL) -> None:
    engine = create_engine(url)

    def wrong(*_: object) -> None:
        raise TypeError("the host's own")

    event.listen(engine, "connect", wrong)
    with pytest.raises(TypeError, match="the host's own"):
        LocalKvRepository(engine, naming=MOUNTED).get("k")
    engine.dispose()


@contextmanager
def database_in(encoding: str) -> Iterator[Engine]:
    url = postgres.empty_database()
    with postgres.connect(postgres.server()) as connection:
        connection.execute(f"DROP DATABASE {url.database}")
        connection.execute(f"CREATE DATABASE {url.database} ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0")
    try:
        yield create_engine(url, poolclass=NullPool)
    finally:
        postgres.drop(url)


def create_all(engine: Engine) -> None:
    metadata = MetaData()
    mount(metadata)
    metadata.create_all(engine)


def create_earlier(engine: Engine) -> None:
    """Create the stores without the check of the encoding, as `create_all` did up to 0.14.0."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("qstore.backends.database.schema._refuse_other_encoding", lambda _: None)
        create_all(engine)


def run_revision(engine: Engine) -> None:
    with engine.begin() as connection:
        operations: Any = Operations(MigrationContext.configure(connection))
        operations.create_qstore("localkv.v1")


def open_store(engine: Engine) -> None:
    LocalKvRepository.open(engine.url).close()


@pytest.mark.parametrize("create", [create_all, run_revision, open_store, migrate.upgrade])
def test_no_store_is_created_in_a_database_that_is_not_utf8(create: Callable[[Engine], object]) -> None:
    with database_in("LATIN1") as engine:
        with pytest.raises(BackendUnsupported, match="encoding UTF8, found LATIN1"):
            create(engine)
        assert inspect(engine).get_table_names() == []


def test_stores_that_exist_in_a_database_that_is_not_utf8_work_and_can_be_moved(tmp_path: Path) -> None:
    with database_in("LATIN1") as engine:
        create_earlier(engine)
        create_all(engine)  # as at each start of an application
        migrate.upgrade(engine)
        with LocalKvRepository.open(engine.url) as kv:
            kv.put("café", b"open")
        copy(engine.url, tmp_path)
    with LocalKvRepository.open(tmp_path) as kv:
        assert kv.get("café") == b"open"


@pytest.mark.parametrize(("encoding", "stored"), [("LATIN1", "\\u2026"), ("UTF8", "…")])
def test_the_reason_of_a_dead_letter_fits_the_encoding_of_an_applications_database(encoding: str, stored: str) -> None:
    with database_in(encoding) as engine:
        create_earlier(engine)
        stores = mount(MetaData())
        queue, transport = stores.localqueue(engine), stores.transport(engine)
        queue.send("order")
        queue.dead_letter(queue.receive()[0], "…")
        transport.publish("ada", Event(kind="placed"))
        transport.dead_letter(transport.claim_many("worker", 1)[0], "…")
        with engine.connect() as connection:
            for store in ("localqueue", "transport"):
                assert connection.exec_driver_sql(f"SELECT reason FROM qstore_{store}_dead_letters").scalar() == stored
