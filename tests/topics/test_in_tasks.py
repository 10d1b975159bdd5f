"""On SQLite, an atomic task has the write lock from its first statement."""

import pytest
from sqlalchemy import MetaData, create_engine, select
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.support.situations import disposed


@pytest.fixture
def engine(tmp_path):
    with disposed(create_engine(f"sqlite:///{tmp_path}/app.sqlite", connect_args={"timeout": 0.1})) as engine:
        yield engine


@pytest.mark.slow
def test_a_publish_that_waits_for_its_own_task_gets_the_advice_of_a_send(engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    metadata.create_all(engine)
    topic = tasks.stores.localkv(engine).topic("room", str)

    @tasks.task(max_attempts=1)
    def write(session: Session, what: str) -> None:
        session.execute(select(1))
        if what == "entry":
            topic.publish("never")
        else:
            write.send(engine, "never")

    calls = write.send_many(engine, [{"what": "entry"}, {"what": "call"}])
    tasks.worker(sessionmaker(engine)).drain()

    of_publish, of_send = (tasks.status(engine, call).error for call in calls)
    assert "which the handler's own session holds" in str(of_publish)
    assert of_publish == of_send
    assert topic.last_id() == 0
