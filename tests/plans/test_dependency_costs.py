"""Counts the statements that a dependency adds to a link of a chain. The other statements are those of any call."""

import pytest
from sqlalchemy import Engine, MetaData, event

import qstore
from qstore.calls.polling import Polls
from qstore.tasks.running.checks import check_ready
from qstore.tasks.running.waking import wake_due
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

MOST_FURTHER = 3
"""The statements that the check for a dependency's success may cost."""


def statements_of_link(engine):
    """Send a call with `after=`, end its dependency, wake the call and check it as a worker does."""
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task
    def link() -> None: ...

    metadata.create_all(engine)
    stores = tasks.call_stores(engine)
    statements = []

    def record(_connection, _cursor, statement, *_):
        statements.append(statement)

    previous = link.send(engine)
    event.listen(Engine, "before_cursor_execute", record)
    try:
        for _ in range(2):  # the first link also reads the schema
            statements.clear()
            following = link.options(after=previous).send(engine)
            stores.queue("default").delete(previous.id)
            assert wake_due(stores, Polls(stores).poll()).queues == {"default"}
            [call] = stores.calls("default", [following.id])
            check_ready(stores, call)
            previous = following
    finally:
        event.remove(Engine, "before_cursor_execute", record)
    return statements


@pytest.mark.parametrize(("database", "in_0_14_0"), [("sqlite", 23), on_postgresql(pytest.param("postgresql", 17))])
def test_a_link_of_a_chain_costs_at_most_three_statements_more_than_in_0_14_0(tmp_path, database, in_0_14_0):
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        statements = statements_of_link(engine)

    assert in_0_14_0 <= len(statements) <= in_0_14_0 + MOST_FURTHER
