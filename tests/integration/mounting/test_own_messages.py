"""A transaction with a snapshot writes a message, and then claims from the same group."""

import pytest
from sqlalchemy import MetaData, NullPool, create_engine
from sqlalchemy.orm import Session

import qstore
from qstore import Event
from qstore.backends.mysql.server import server_of
from tests.support import mysql
from tests.support.marks import MYSQL, POSTGRESQL

stores = qstore.mount(MetaData())
EVENT = Event(kind="placed")

PUBLISHES = {
    "publish": lambda transport: transport.publish("order", EVENT),
    "publish_many": lambda transport: transport.publish_many([("order", EVENT)])[0],
}


@pytest.fixture(params=[POSTGRESQL, MYSQL])
def engine(request):
    if request.param == "postgresql":
        yield create_engine(request.getfixturevalue("url"), poolclass=NullPool)
        return
    url = mysql.database()
    yield create_engine(url, poolclass=NullPool)
    mysql.reuse(url)


@pytest.fixture
def session(engine):
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        if engine.name == "mysql" and server_of(session.connection()).refuses_newer_rows:
            pytest.skip("innodb_snapshot_isolation refuses writes to newer rows")
        yield session


def take_snapshot(session):
    stores.localkv(session).get("any")


def handle_all(bind):
    transport = stores.transport(bind)
    seqs = []
    while lease := transport.claim("consumer"):
        seqs.append(lease.seq)
        transport.ack(lease)
    return seqs


@pytest.mark.parametrize("publish", PUBLISHES)
def test_own_message_does_not_overtake_a_message_that_the_snapshot_hides(engine, session, publish):
    first = stores.transport(engine).publish("order", EVENT)
    take_snapshot(session)
    hidden = stores.transport(engine).publish("order", EVENT)
    own = PUBLISHES[publish](stores.transport(session))
    handled = handle_all(session)
    session.commit()
    handled += handle_all(engine)
    assert handled == [first, hidden, own]


def test_redriven_message_does_not_overtake_a_message_that_the_snapshot_hides(engine, session):
    transport = stores.transport(engine)
    hidden, own = transport.publish_many([("order", EVENT)] * 2)
    transport.dead_letter(transport.claim("other"))
    transport.dead_letter(transport.claim("other"))
    take_snapshot(session)
    transport.redrive([hidden])
    stores.transport(session).redrive([own])
    handled = handle_all(session)
    session.commit()
    handled += handle_all(engine)
    assert handled == [hidden, own]


def test_claim_goes_on_to_other_groups(engine, session):
    stores.transport(engine).publish("order", EVENT)
    handle_all(engine)
    stores.transport(session).publish("order", EVENT)
    other = stores.transport(session).publish("new group", EVENT)
    assert other in handle_all(session)


def test_under_read_committed_a_claim_gets_its_own_message(engine):
    first = stores.transport(engine).publish("order", EVENT)
    with Session(engine.execution_options(isolation_level="READ COMMITTED")) as session:
        own = stores.transport(session).publish("order", EVENT)
        assert handle_all(session) == [first, own]
