"""The server has to plan each poll on MySQL and behind PgBouncer, so its statement must not outgrow the queues."""

import pytest
from sqlalchemy import MetaData, event

import qstore
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.polling import Candidates, IdRange, Polls
from qstore.calls.stored import CallId
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

DAY = 86400
GONE = 1000
"""The id of a call that has no message."""


def tasks_with_queues(engine, count):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=[f"queue{number}" for number in range(count)])
    metadata.create_all(engine)
    return tasks


def subqueries_of_poll(path, queues, among):
    statements = []
    with empty_database("sqlite", path) as engine:
        polls = Polls(tasks_with_queues(engine, queues).call_stores(engine))
        event.listen(engine, "before_cursor_execute", lambda _connection, _cursor, text, *_: statements.append(text))
        polls.poll(among=among)
    return max(statement.count("SELECT") for statement in statements)


def test_a_poll_for_candidates_grows_in_proportion_to_the_queues(tmp_path):
    among = Candidates(new={"queue0": IdRange(1, 5)}, ended={"queue0": IdRange(1, 5)})
    with_three = subqueries_of_poll(tmp_path / "few.sqlite", 3, among)
    with_twelve = subqueries_of_poll(tmp_path / "many.sqlite", 12, among)

    assert with_twelve <= 4 * with_three


def test_a_poll_without_candidates_does_not_grow_with_the_queues(tmp_path):
    among = Candidates(new={}, ended={})
    with_one = subqueries_of_poll(tmp_path / "few.sqlite", 1, among)
    with_three = subqueries_of_poll(tmp_path / "many.sqlite", 3, among)

    assert with_three == with_one


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_a_poll_checks_each_queue_in_its_own_range_of_new_dependents(tmp_path, database):
    after_gone = ParkedCall("wait", "after", "queue0", "", GONE, f'{{"queue0": [{GONE}]}}')
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        tasks = tasks_with_queues(engine, 3)
        stores = tasks.call_stores(for_worker(engine))
        for queue in stores.names:
            task = tasks.task(name=f"wait_in_{queue}", queue=queue)(lambda: None)
            ids = [sent.id for sent in task.options(delay=DAY).send_many(engine, [{}] * 3)]
            Parked(stores).park(queue, ids, after_gone, DAY)

        found = Polls(stores).poll(among=Candidates(new={"queue0": IdRange(1, 1), "queue2": IdRange(2, 3)}, ended={}))

    assert sorted(found.dependency_ended) == [CallId("queue0", 1), CallId("queue2", 2), CallId("queue2", 3)]
