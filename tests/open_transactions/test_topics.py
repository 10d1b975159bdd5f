"""A task that waits for an open transaction has not locked its topics."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

WAITING_SESSIONS = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
    "mysql": (
        "SELECT 1 FROM information_schema.innodb_trx JOIN information_schema.processlist ON id = trx_mysql_thread_id"
        " WHERE db = database() AND trx_state = 'LOCK WAIT'"
    ),
}


@pytest.fixture(params=[POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path) as engine:
        yield engine


def waits_for_lock(engine):
    time.sleep(0.15)  # InnoDB refreshes its table of transactions only after 0.1 s without a read
    with engine.connect() as connection:
        return connection.execute(text(WAITING_SESSIONS[engine.name])).first()


@pytest.mark.parametrize("ending", ["commit", "rollback"])
@pytest.mark.parametrize("commit_of", ["atomic task", "ordinary task", "own commit", "step"])
def test_a_task_with_a_locked_message_holds_back_no_other_publisher(engine, commit_of, ending):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    metadata.create_all(engine)
    topic = tasks.stores.localkv(engine).topic("room", str)
    has_started, is_locked = threading.Event(), threading.Event()

    def publish(session):
        has_started.set()
        is_locked.wait(PATIENCE)
        topic.within(session).publish("task")

    @tasks.task(atomic=commit_of == "atomic task")
    def announce(session: Session) -> None:
        if commit_of == "step":
            steps.run("publish", publish, session)
        else:
            publish(session)
        if commit_of == "own commit":
            session.commit()

    call = announce.send(engine)
    worker = tasks.worker(sessionmaker(for_worker(engine)), visibility=600)
    with ThreadPoolExecutor() as threads, Session(engine) as request:
        drained = threads.submit(worker.drain)
        assert has_started.wait(PATIENCE)
        assert tasks.cancel(request, call)
        is_locked.set()
        wait_until(lambda: waits_for_lock(engine))
        threads.submit(topic.publish, "other").result(PATIENCE)
        getattr(request, ending)()
        drained.result(PATIENCE)

    expected = ("cancelled", ["other"]) if ending == "commit" else ("succeeded", ["other", "task"])
    assert (tasks.status(engine, call).state, [entry.value for entry in topic.subscribe(after=0, wait=0)]) == expected
