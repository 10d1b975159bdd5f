"""`check` finds a sequence that would give out an id that is in use, and `repair` moves it."""

import pytest
from sqlalchemy import MetaData

from qstore import Event, migrate, mount
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True),
    pytest.mark.parametrize("store", ["transport", "localqueue"]),
]

stores = mount(MetaData())


def add_dead_letter(engine, store):
    """Return its id."""
    if store == "transport":
        transport = stores.transport(engine)
        seq = transport.publish("group", Event(kind="placed"))
        [lease] = transport.claim_many("worker", 1, 60)
        transport.dead_letter(lease, "failed")
        return seq
    queue = stores.localqueue(engine)
    id = queue.send("text")
    queue.dead_letter(queue.receive()[0], "failed")
    return id


def restart_ids(engine, store):
    statement = {
        "sqlite": "UPDATE sqlite_sequence SET seq = 0 WHERE name = '{}'",
        "postgresql": "TRUNCATE {} RESTART IDENTITY",
        "mysql": "TRUNCATE {}",
    }[engine.name]
    with engine.begin() as connection:
        connection.exec_driver_sql(statement.format(f"qstore_{store}_messages"))


def test_an_id_that_only_a_dead_letter_has_is_not_given_out_again(empty_engine, store):
    migrate.upgrade(empty_engine, naming=stores.naming, stores=[store])
    assert add_dead_letter(empty_engine, store) == 1
    restart_ids(empty_engine, store)

    [fault] = migrate.check(empty_engine, naming=stores.naming, stores=[store])
    assert "ids again that are in use, up to 1," in str(fault)
    migrate.repair(empty_engine, naming=stores.naming, stores=[store])
    assert add_dead_letter(empty_engine, store) == 2
