"""An index that no longer matches its table, as after an update of SQLite that computes a field differently."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import Index, MetaData, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import qstore
from qstore import FormatError
from tests.support.marks import slow

metadata = MetaData()
stores = qstore.mount(metadata)
Index("by_price", stores.QueueMessage.payload["price"].as_numeric(10, 2))

MESSAGE_ID = 1


def redefine_index(path, expression):
    """Change the SQL of the index, but not its entries."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA writable_schema = ON")
        connection.execute(f"UPDATE sqlite_master SET sql = {expression} WHERE name = 'by_price'")


@pytest.fixture
def path(tmp_path):
    """Return a file whose index lacks a message. A wrong value is not enough: a new SQLite deletes its entry anyway."""
    path = tmp_path / "shop.sqlite"
    engine = create_engine(f"sqlite:///{path}")
    metadata.create_all(engine)
    engine.dispose()
    redefine_index(path, "sql || ' WHERE id < 0'")
    with engine.begin() as connection:
        stores.localqueue(connection).send({"price": 2.675})
    engine.dispose()
    redefine_index(path, "replace(sql, ' WHERE id < 0', '')")
    return path


@pytest.fixture
def engine(request, path):
    if request.param == "sqlite+turso":
        pytest.importorskip("turso", reason="the extra test-all contains it")
    engine = qstore.open_engine(f"{request.param}:///{path}")
    yield engine
    engine.dispose()


def assert_advises_reindex(error):
    assert "REINDEX" in str(error)
    assert "backup" not in str(error)


@pytest.mark.parametrize("engine", ["sqlite", slow("sqlite+turso")], indirect=True)
def test_error_advises_reindex_which_helps(engine):
    queue = stores.localqueue(engine)
    with pytest.raises(FormatError) as raised:
        queue.delete(MESSAGE_ID)
    assert_advises_reindex(raised.value)
    with engine.begin() as connection:
        connection.exec_driver_sql("REINDEX")
    assert queue.delete(MESSAGE_ID)


def test_error_in_a_session_of_the_application_advises_reindex(path):
    engine = create_engine(f"sqlite:///{path}")
    with Session(engine) as session:
        queue = stores.localqueue(session)
        queue.send({"price": 1})
        with pytest.raises(FormatError) as raised:
            queue.delete(MESSAGE_ID)
    engine.dispose()
    assert_advises_reindex(raised.value)


def test_async_error_advises_reindex(path):
    async def delete():
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
        try:
            await stores.localqueue(engine).delete(MESSAGE_ID)
        finally:
            await engine.dispose()

    with pytest.raises(FormatError) as raised:
        asyncio.run(delete())
    assert_advises_reindex(raised.value)
