"""Tests of notebook views: the filters of frames, queries on the models, and the display of a view."""

import pytest

pytest.importorskip("polars", reason="the extra test-all contains it")

from sqlalchemy import MetaData, event, select
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import InvalidInput, InvalidType
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive

pytestmark = pytest.mark.slow

LIBRARIES = ["pandas", "polars"]
FRAMES = ["messages", "queue", "dead_messages", "dead_queue", "keys"]


@pytest.fixture(scope="module", params=["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def view(request, tmp_path_factory):
    """Each of two queues and two ordered queues has three dead calls, and then three queued calls."""
    metadata = MetaData()
    stores = qstore.mount(metadata, stores=["localqueue", "localkv"])
    tasks = qstore.Tasks(metadata, queues=["default", "mails"], ordered_queues=["orders", "accounts"])

    @tasks.task(max_attempts=1)
    def charge(order_id: int, is_urgent: bool = False, items: list[int] | None = None) -> None:
        raise ValueError(order_id)

    def send_to_each_queue(engine):
        for queue in tasks.all_queues:
            sender = charge.options(queue=queue, group="ada" if queue in ("orders", "accounts") else None)
            for order_id in (1, 2, 3):
                sender.send(engine, order_id, is_urgent=True, items=[order_id])

    with empty_database(request.param, tmp_path_factory.mktemp("analysts") / "shop.sqlite") as engine:
        metadata.create_all(engine)
        send_to_each_queue(engine)
        tasks.worker(sessionmaker(for_worker(engine))).drain()
        send_to_each_queue(engine)
        stores.localqueue(engine).send("later", delay=3600)
        stores.localkv(engine).put_many({f"user:{number}": b"" for number in range(6)})
        with qstore.open_view(engine) as view:
            yield view


def identities(frame):
    """Return the queue and the id of each row, or its key."""
    columns = [name for name in ("queue", "seq", "id", "key") if name in frame.columns]
    return list(zip(*(frame[name].to_list() for name in columns), strict=True))


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("name", FRAMES)
def test_a_limit_keeps_the_first_rows_of_a_frame(view, name, library):
    read = getattr(view, name)
    everything = identities(read(library=library))
    assert len(everything) >= 6

    for limit in (0, 2, 4, 1000):
        assert identities(read(library=library, limit=limit)) == everything[:limit]
    parts = [identities(part) for part in read(library=library, limit=5, chunk=2)]
    assert sum(parts, []) == everything[:5]  # noqa: RUF017  they are few
    with pytest.raises(InvalidInput, match="limit"):
        read(limit=-1)


def test_attempts_are_found_by_task_ref_and_until(view):
    everything = view.attempts()
    oldest = everything["started_at"].min()

    assert view.attempts(task="charge")["id"].tolist() == everything["id"].tolist()
    assert view.attempts(task="ship").empty
    assert view.attempts(ref="mails:2")[["queue", "message_id"]].values.tolist() == [["mails", 2]]
    assert view.attempts(until=oldest)["started_at"].unique().tolist() == [oldest]
    assert view.attempts(until="1h").empty
    with pytest.raises(InvalidInput, match="such as default:41, found 'mails:2'"):
        view.attempts(ref="mails:2", queue="default")


FILTERS = {
    "calls": {
        "task": "task",
        "queue": "queue",
        "state": "state",
        "group": "group",
        "arguments": "arguments",
        "since": "sent_at",
        "until": "sent_at",
    },
    "attempts": {
        "queue": "queue",
        "kind": "kind",
        "task": "kind",
        "outcome": "outcome",
        "since": "started_at",
        "until": "started_at",
        "message_id": "message_id",
        "group_id": "group_id",
        "error": "error",
        "limit": "attempt",
    },
    "messages": {"queue": "queue", "state": "state", "group_id": "group_id"},
    "queue": {"queue": "queue", "state": "state", "since": "enqueued_at"},
    "dead_messages": {"queue": "queue", "reason": "reason", "older_than": "dead_at"},
    "dead_queue": {"queue": "queue", "reason": "reason", "older_than": "dead_at"},
    "keys": {"prefix": "key"},
    "totals": {"queue": "queue", "kind": "kind", "since": "minute"},
}
"""For each frame, the column from which each filter gets its value."""


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("name", FILTERS)
def test_each_filter_takes_the_values_of_its_own_frame(view, name, library):
    read = getattr(view, name)
    frame = read(library=library)
    for parameter, column in FILTERS[name].items():
        values = frame[column].dropna().array if library == "pandas" else frame[column].drop_nulls()
        for value in (values[0], values[-1]):
            assert len(read(**{parameter: value})), f"{parameter}={value!r}"


def test_filters_take_the_numbers_and_truth_values_of_numpy(view):
    attempts = view.attempts()
    number = attempts["message_id"].max()
    is_true = (attempts["attempt"] == 1).all()

    calls = view.calls(queue="mails", arguments={"order_id": number, "is_urgent": is_true, "items": [number]})

    assert calls["ref"].tolist() == ["mails:6", "mails:3"]
    assert len(view.attempts(failed=is_true)) == len(attempts)
    with pytest.raises(InvalidType, match="or its JSON"):
        view.calls(arguments="order_id=3")
    with pytest.raises(InvalidType, match="or its JSON"):
        view.calls(arguments="null")


def test_a_query_can_name_a_model_twice(view):
    query = select(view.models.QueueMessage.id).where(view.models.QueueMessage.state == "delayed")
    with view.engine.connect() as connection:
        assert connection.scalars(query).all() == [1]


def test_tab_completion_lists_the_models(view):
    jedi = pytest.importorskip("jedi", reason="the extra test-all contains it")
    completions = jedi.Interpreter("view.models.Queue", [{"view": view}]).complete()

    assert "QueueMessage" in [completion.name for completion in completions]


def test_a_display_reads_the_stores_once_and_help_reads_none(view):
    formatters = pytest.importorskip("IPython.core.formatters", reason="the extra test-all contains it")
    statements = []

    def note(_connection, _cursor, statement, *_):
        statements.append(statement)

    view.summary()
    event.listen(view.engine, "before_cursor_execute", note)
    try:
        str(view.calls)  # as `view.calls?` does
        assert statements == []

        view.summary()
        of_one_summary = len(statements)
        statements.clear()
        shown, _ = formatters.DisplayFormatter().format(view)
    finally:
        event.remove(view.engine, "before_cursor_execute", note)

    assert len(statements) == of_one_summary + 1  # it also looks for new stores
    assert "<table" in shown["text/html"]
    assert shown["text/plain"].splitlines()[1].split()[:3] == ["store", "format", "rows"]
