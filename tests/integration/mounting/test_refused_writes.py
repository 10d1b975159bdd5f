"""A session refuses the writes of mapped objects that would leave a store inconsistent, and allows the others."""

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

import qstore
from qstore import Event, InvalidInput, migrate, models
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed

metadata = MetaData()
stores = qstore.mount(metadata)


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def session(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine, Session(engine) as session:
        metadata.create_all(engine)
        stores.transport(engine).publish("ada", Event(kind="placed"))
        stores.localkv(engine).put("cart", b"pear")
        yield session


def check_refusal(session, method):
    with pytest.raises(InvalidInput, match=f"Use {method} "):
        session.commit()
    session.rollback()


def test_no_message_of_a_transport_loses_its_group(session):
    session.add(stores.TransportMessage(group_id="bob", event="{}"))
    check_refusal(session, "publish")
    session.get(stores.TransportMessage, 1).group_id = "bob"
    check_refusal(session, "delete and publish")
    session.delete(session.get(stores.TransportGroup, "ada"))
    check_refusal(session, "delete or purge")

    session.get(stores.TransportMessage, 1).event = Event(kind="corrected").model_dump_json()
    session.commit()
    assert stores.transport(session).claim("worker").event.kind == "corrected"


def test_a_key_changes_only_while_it_has_no_version(session):
    session.get(stores.KvEntry, "cart").value = b"plum"
    session.commit()
    migrate.upgrade(session.bind, naming=stores.naming, to="localkv.v2")

    session.get(stores.KvEntry, "cart").value = b"fig"
    check_refusal(session, "put or touch")
    assert stores.localkv(session).get("cart") == b"plum"


def test_the_classes_of_native_files_refuse_too(tmp_path):
    with qstore.LocalKvRepository.open(tmp_path, format="localkv.v2") as kv:
        kv.put("cart", b"pear")
    with disposed(create_engine(f"sqlite:///{tmp_path}/localkv.sqlite")) as engine, Session(engine) as session:
        session.get_one(models.KvEntryV2, "cart").value = b"fig"
        check_refusal(session, "put or touch")
        session.add(models.TransportMessage(group_id="bob", event="{}"))
        check_refusal(session, "publish")
