"""The SQL in "Send a call from SQL" of docs/stored-calls.md sends a call."""

from datetime import UTC, datetime, timedelta

from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import sessionmaker

from qstore import Tasks
from tests.support.manual import DOCS, blocks_of


def insert_for(engine: Engine) -> str:
    blocks = blocks_of(DOCS / "stored-calls.md")
    [insert] = [block.code for block in blocks if block.code.lower().startswith(f"-- {engine.dialect.name}")]
    return insert


def test_a_worker_runs_the_call_that_the_sql_has_sent(empty_engine: Engine) -> None:
    metadata = MetaData()
    tasks = Tasks(metadata)
    confirmed = []

    @tasks.task
    def confirm(order_id: int) -> None:
        confirmed.append(order_id)

    metadata.create_all(empty_engine)
    with empty_engine.begin() as connection:
        id = connection.exec_driver_sql(insert_for(empty_engine)).scalar_one()

    assert tasks.worker(sessionmaker(empty_engine)).drain() == 1
    assert confirmed == [17]
    status = tasks.status(empty_engine, f"default:{id}")
    assert status is not None
    assert status.state == "succeeded"
    assert status.sent_at is not None
    assert abs(datetime.now(UTC) - status.sent_at) < timedelta(hours=1)  # the unit of the times is right
