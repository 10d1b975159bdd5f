"""A call in an ordinary queue can have 2 MiB."""

import threading
from unittest.mock import Mock

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import Session

import qstore
from qstore.calls.schedules.keys import ScheduleId
from qstore.calls.schedules.running import run_now
from qstore.calls.stored import StoredCall
from qstore.tasks.running import backlog
from tests.support.application import BOTH_KINDS, Application, Note, message, only_sqlite

pytestmark = pytest.mark.slow

LIMIT = 2 * 2**20
UPLOAD = "x" * (LIMIT - 100)
"""Leaves room for the other fields of a message."""


def test_a_large_call_is_retried_and_keeps_its_argument_when_it_dies_after_a_commit(each_app: Application) -> None:
    app = each_app

    @app.task(retry_delay=0)
    def store(session: Session, text: str) -> None:
        app.calls.append(len(text))
        if message().attempt > 1:
            session.add(Note(text="stored"))
            session.commit()
        raise ConnectionError

    call = store.send(app.engine, UPLOAD)
    app.drain()

    status = app.tasks.status(app.engine, call)
    assert status is not None
    assert app.calls == [len(UPLOAD)] * 2
    assert app.notes() == ["stored"]
    assert status.state == "dead"
    assert len((status.arguments or {})["text"]) == len(UPLOAD)


@only_sqlite
def test_a_larger_call_is_refused(app: Application) -> None:
    record = app.recorder()

    with pytest.raises(qstore.PayloadTooLarge, match="2,097,152"):
        record.send(app.engine, "x" * LIMIT)
    with app.sessions() as session, pytest.raises(qstore.PayloadTooLarge, match="2,097,152"):
        record.send_on_commit(session, "x" * LIMIT)


@only_sqlite
@pytest.mark.parametrize("is_mounted_first", [True, False])
def test_a_queue_keeps_the_limit_of_its_own_mount(app: Application, is_mounted_first: bool) -> None:
    metadata = MetaData()
    if is_mounted_first:
        qstore.mount(metadata, queues=["default"], max_payload=1000)
    app.tasks = qstore.Tasks(metadata, queues=["default", "reports"])
    if not is_mounted_first:
        qstore.mount(metadata, queues=["default"], max_payload=1000)

    with pytest.raises(qstore.PayloadTooLarge, match="1,000"):
        app.recorder().send(app.engine, "x" * 1000)
    app.recorder(name="report", queue="reports").send(app.engine, UPLOAD)


@only_sqlite
def test_a_plain_queue_beside_the_tasks_keeps_64_kib(app: Application) -> None:
    stores = qstore.mount(app.base, queues=["mails"])
    app.base.metadata.create_all(app.engine)

    with pytest.raises(qstore.PayloadTooLarge, match="65,536"):
        stores.localqueue(app.engine, name="mails").send("x" * 65_537)


@only_sqlite
def test_a_tool_runs_a_schedule_with_a_large_argument(app: Application) -> None:
    app.recorder().schedule(app.engine, "ada", every=60, arguments={"value": "x" * 100_000})

    with qstore.open_view(app.engine) as view:
        [queue] = [location for location in view.places if location.name == "default"]
        run_now(app.engine, queue, ScheduleId("record", "ada"))

    assert len(app.waiting()) == 1


@only_sqlite
def test_large_calls_fill_all_threads(app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.claim_bytes.CLAIM_BYTES", 1)
    together = threading.Barrier(4, timeout=60)

    @app.task()
    def upload() -> None:
        together.wait()

    upload.send_many(app.engine, [{}] * 8)
    assert app.drain(concurrency=4) == 8
    assert not together.broken


@only_sqlite
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_prefetched_call_is_not_parsed_before_its_turn(
    app: Application, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.Claiming._batch_size", lambda _: 5)
    monkeypatch.setattr("qstore.worker.dispatching.claiming.LONGEST_WAIT", 1000)
    parse = Mock(wraps=StoredCall.of)

    @app.task(queue=queue, **({"group": "number"} if queue == "orders" else {}))
    def count_parsed(number: int) -> None:
        app.calls.append(parse.call_count)

    count_parsed.send_many(app.engine, [{"number": number} for number in range(3)])
    monkeypatch.setattr(StoredCall, "of", parse)
    app.drain()

    assert app.calls == [1, 2, 3]


@only_sqlite
def test_a_backlog_of_large_calls_is_parked_in_small_claims(app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.claim_bytes.CLAIM_BYTES", 1)
    claim = Mock(wraps=backlog._claim)
    monkeypatch.setattr(backlog, "_claim", claim)
    app.recorder(limit=qstore.Limit(rate=1, period=3600)).send_many(app.engine, [{}] * 20)
    app.drain()

    assert {call.args[1] for call in claim.call_args_list} == {backlog.FIRST_BATCH}
