"""`op.drop_qstore` warns about a store that is missing or not empty, and refuses with `strict=True`."""

from __future__ import annotations

import pytest
from sqlalchemy import MetaData, inspect

from qstore import Event, InvalidInput, migrate, mount
from tests.migration.outputs import warnings
from tests.support.host_revisions import Revisions


@pytest.fixture
def stores(empty_engine):
    stores = mount(MetaData(), queues=["mails", "empty"], ordered_queues=["orders"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    stores.localqueue(empty_engine, name="mails").send_many(["a", "b"], delay=3600)
    stores.localqueue(empty_engine, name="empty").pause()
    orders = stores.transport(empty_engine, name="orders")
    orders.publish("group", Event(kind="dead"))
    orders.dead_letter(orders.claim("worker"))
    stores.localkv(empty_engine).put("key", b"value")
    return stores


def dropping(directory, arguments):
    revisions = Revisions(directory, MetaData())
    revisions.write(f"op.drop_qstore({arguments})", "print()")
    return revisions


def tables(engine):
    return set(inspect(engine).get_table_names()) - {"alembic_version"}


@pytest.mark.slow
def test_strict_refuses_what_is_otherwise_a_warning(stores, empty_engine, tmp_path, caplog):
    cases = [
        ("'localqueue.v1', prefix='qstore_mail_'", "no localqueue with the prefix 'qstore_mail_'"),
        ("'localqueue.v1', prefix='qstore_mails_'", "has 2 messages"),
        ("'transport.v1.2', prefix='qstore_orders_'", "has 1 dead letter"),
        ("'activity.v1', 'localkv.v1'", "has 1 key"),
    ]
    for number, (arguments, found) in enumerate(cases):
        before = tables(empty_engine)
        with pytest.raises(InvalidInput, match=found):
            dropping(tmp_path / f"strict{number}", f"{arguments}, strict=True").upgrade(empty_engine)
        assert tables(empty_engine) == before
        caplog.clear()
        lenient = dropping(tmp_path / f"lenient{number}", arguments)
        lenient.upgrade(empty_engine)
        [warning] = warnings(caplog)
        assert found in warning
        lenient.downgrade(empty_engine)
    assert [name for name in tables(empty_engine) if name.endswith(("messages", "kv"))] == [
        "qstore_empty_localqueue_messages"
    ]


def test_strict_drops_an_empty_queue(stores, empty_engine, tmp_path, caplog):
    revisions = dropping(tmp_path / "revisions", "'localqueue.v1', prefix='qstore_empty_', strict=True")
    if empty_engine.name == "postgresql":
        with pytest.raises(InvalidInput, match="READ COMMITTED"):
            revisions.upgrade(empty_engine.execution_options(isolation_level="REPEATABLE READ"))
    revisions.upgrade(empty_engine)
    assert "qstore_empty_localqueue_messages" not in tables(empty_engine)
    assert warnings(caplog) == []


def test_a_script_warns_that_it_cannot_be_strict(tmp_path, caplog):
    assert "DROP TABLE" in dropping(tmp_path / "revisions", "'localqueue.v1', strict=True").sql("postgresql")
    [warning] = warnings(caplog)
    assert "cannot check" in warning
