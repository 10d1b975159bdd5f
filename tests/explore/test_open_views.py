"""A view that stays open shows the queues that are added later. Its frames filter by fields of the payload."""

from itertools import count

import pytest
from sqlalchemy import Engine, MetaData, create_engine, event, select, text

import qstore
from qstore import Event, InvalidType
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed, plain

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "host.sqlite") as engine:
        yield engine


def mounted(engine, **options):
    metadata = MetaData()
    stores = qstore.mount(metadata, **options)
    metadata.create_all(engine)
    return stores


@pytest.mark.parametrize("by_url", [False, True])
def test_a_view_shows_a_queue_that_was_added_later(engine, by_url):
    mounted(engine, stores="localkv", queues=["mails"])
    with qstore.open_view(engine.url if by_url else engine) as view:
        assert view.queues == ("mails",)
        assert view.models.queue("mails")
        mounted(engine, stores="localkv", queues=["mails", "invoices"]).localqueue(engine, name="invoices").send("text")

        assert [row["queue"] for row in view.peek("queue")] == ["invoices"]
        with view.engine.connect() as connection:
            assert connection.scalar(text("SELECT queue FROM qstore_queue_view")) == "invoices"
            assert connection.scalar(select(view.models.queue("invoices").Message.payload)) == "text"


def test_a_view_of_a_directory_shows_a_file_that_was_added_later(tmp_path):
    qstore.LocalKvRepository.open(tmp_path).close()
    with qstore.open_view(tmp_path) as view, qstore.LocalQueueRepository.open(tmp_path, name="mails") as queue:
        queue.send("text")
        assert [store.count("ready") for store in view.summary(queue="mails")] == [1]


@pytest.mark.parametrize("target", ["data", "data/localqueue.sqlite", "sqlite:///data/localqueue.sqlite"])
def test_a_view_stays_on_its_files_when_the_working_directory_changes(target, tmp_path, monkeypatch):
    for day in ("monday", "friday"):
        with qstore.LocalQueueRepository.open(tmp_path / day / "data") as queue:
            queue.send(day)
    monkeypatch.chdir(tmp_path / "monday")
    with qstore.open_view(target) as view:
        monkeypatch.chdir(tmp_path / "friday")
        assert [row["payload"] for row in view.peek("queue")] == ["monday"]


@pytest.mark.parametrize("by_url", [False, True])
def test_a_view_does_not_refuse_a_store_that_is_created_during_its_search(by_url, tmp_path):
    def create_store(_connection, _cursor, statement, *_):
        if "sqlite_master" in statement and next(reads) == created_at:
            qstore.TransportRepository.open(path).close()

    for created_at in count():
        path = tmp_path / f"{created_at}.sqlite"
        with plain(path) as connection:
            connection.execute("PRAGMA journal_mode = wal")
        reads = count()
        with disposed(create_engine(f"sqlite:///{path}")) as engine:
            event.listen(Engine, "before_cursor_execute", create_store)
            try:
                qstore.open_view(engine.url if by_url else engine).close()
                refusal = "there is no store"
            except qstore.FormatError as error:
                refusal = str(error)
            finally:
                event.remove(Engine, "before_cursor_execute", create_store)
        assert "there is no store" in refusal
        if next(reads) <= created_at:
            break


def test_frames_filter_by_fields(engine):
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    stores = mounted(engine)
    queue, transport = stores.localqueue(engine), stores.transport(engine)
    orders: list[dict] = [
        {"id": 1, "to": "Köln"},
        {"id": "1"},
        {"id": 17},
        {"id": True},
        {"in": {"id": 1}},
        {"id": 1.0},
    ]
    queue.send_many([*orders, '{"id":1}'])
    transport.publish_many([(str(place), Event(kind="paid", data=order)) for place, order in enumerate(orders)])
    with qstore.open_view(engine) as view:
        assert list(view.queue(fields={"id": 1})["id"]) == [1, 6]
        assert list(view.queue(fields={"id": 1, "to": "Köln"}, payload=None)["id"]) == [1]
        assert list(view.queue(fields={"in.id": 1}, limit=1)["id"]) == [5]
        assert [list(part["id"]) for part in view.queue(fields={"id": 1}, chunk=1)] == [[1], [6]]
        assert len(view.queue(fields={"id": 2})) == 0
        assert list(view.messages(fields={"kind": "paid", "data.id": "1"})["seq"]) == [2]
        with pytest.raises(qstore.InvalidInput, match="fields: expected a value for 'id'"):
            view.queue(fields={"id": object()})
        with pytest.raises(InvalidType, match="fields"):
            view.queue(fields="id")  # type: ignore[arg-type]

        for message in queue.receive(3):
            queue.dead_letter(message)
        for lease in transport.claim_many("worker", 6):
            transport.dead_letter(lease)
        assert list(view.dead_queue(fields={"id": 17})["id"]) == [3]
        assert list(view.dead_messages(fields={"data.id": 17})["seq"]) == [3]


def test_only_a_message_that_was_received_has_a_lease(engine):
    queue = mounted(engine).localqueue(engine)
    queue.send("received")
    queue.receive()
    queue.send("delayed", delay=60)
    with qstore.open_view(engine) as view:
        received, delayed = view.peek("queue")
    assert received["lease_left"].total_seconds() > 0
    assert delayed["lease_left"] is None
