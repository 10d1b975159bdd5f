"""A worker's pools share a dialect, which learns the server's settings during the first connection of one of them."""

import pytest
from sqlalchemy import create_engine

from qstore import LocalQueueRepository
from tests.support import postgres
from tests.support.backends import MOUNTED

pytestmark = pytest.mark.postgresql


def test_a_write_does_not_need_the_dialect_to_know_the_isolation_level_yet() -> None:
    engine = create_engine(postgres.database())
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    with engine.connect():
        del engine.dialect.default_isolation_level

    queue.send("payload")

    assert [message.payload for message in queue.receive(1)] == ["payload"]
    engine.dispose()
