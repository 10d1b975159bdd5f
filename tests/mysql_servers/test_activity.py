"""The activity store on MySQL, beyond the contract."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
from sqlalchemy import Engine, MetaData, create_engine, select
from sqlalchemy.orm import Session

from qstore import FormatError, InvalidInput, migrate, mount
from qstore.activity import EndedCall, Presence, Total
from qstore.calls.pruning import Records
from qstore.calls.stores import CallStores
from tests.support import mysql
from tests.support.situations import disposed

pytestmark = pytest.mark.mysql

stores = mount(MetaData(), queues=["mails"])


@pytest.fixture
def engine() -> Iterator[Engine]:
    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url)) as engine:
        yield engine


def test_a_pause_needs_the_store_and_joins_the_transaction(engine: Engine) -> None:
    migrate.upgrade(engine, naming=stores.queue("mails").naming)
    queue = stores.localqueue(engine, name="mails")
    with pytest.raises(FormatError, match="--store activity"):
        queue.pause()
    migrate.upgrade(engine, naming=stores.naming)
    with Session(engine) as session:
        queue.within(session).pause("rolled back")
    assert queue.resume() is False
    queue.pause("incident")
    call = EndedCall("mails", 1, None, None, "cancelled", None, 1, None, keep=60, was_running=True)
    queue.activity.note_ended([call, replace(call, message_id=2, was_running=False)])
    pauses, cancelled = queue.activity.paused_and_cancelled(1, 2)
    assert (pauses["mails"].reason, cancelled) == ("incident", {("mails", 1)})
    assert abs(pauses["mails"].paused_at.timestamp() - queue.now()) < 600


def test_a_long_kind_is_cut_and_a_long_name_is_refused(engine: Engine) -> None:
    migrate.upgrade(engine, naming=stores.naming)
    activity = stores.activity(engine)
    activity.add_totals([Total("mails", "k" * 1000, 1), Total("mails", "a", 1), Total("mails", "A", 1)])
    with Session(engine) as session:
        assert sorted(session.scalars(select(stores.ActivityTotal.kind))) == ["A", "a", "k" * 512]
    with pytest.raises(InvalidInput, match="at most 200"):
        activity.note_backlog("q" * 201, 0)
    with pytest.raises(InvalidInput, match="at most 768"):
        activity.note_worker(Presence("w" * 769, [], 0, "1"))


def test_pruning_does_not_wait_for_an_open_cancellation(engine: Engine) -> None:
    migrate.upgrade(engine, naming=stores.naming)
    migrate.upgrade(engine, naming=stores.queue("mails").naming)
    queue = stores.localqueue(engine, name="mails")
    old = EndedCall("mails", 1, None, None, "cancelled", None, 1, None, keep=60, was_running=False)
    queue.activity.note_ended([old])
    mysql.rows(engine.url, "UPDATE qstore_activity_calls SET kept_until = kept_until - INTERVAL 1 DAY")
    with Session(engine) as session:
        stores.activity(session).note_ended([replace(old, message_id=2)])
        calls = CallStores(["mails"], lambda _: queue, lambda: stores.localkv(engine))
        assert calls.transaction(lambda joined: Records(joined).prune()) == 1
