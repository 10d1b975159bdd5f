"""`view.browse` counts up to a limit, and searches a limited number of rows for each page."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, insert, text

from qstore import Event, InvalidInput, MountedStores, View, migrate, mount, open_view
from qstore.calls.schedules.in_code import KEY_PREFIX, State
from qstore.explore.browse import Page
from qstore.explore.rows import limits
from qstore.formats import TRANSPORT
from qstore.formats.naming import NATIVE
from tests.support import postgres
from tests.support.backends import ManualClock, parameters
from tests.support.looking import NOW, filled, view_of

pytestmark = pytest.mark.slow


Shop = tuple[Engine, MountedStores, View]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CAP", 3)
    monkeypatch.setattr(limits, "SEARCHED", 4)


@pytest.fixture(params=parameters(("opened", "postgres")))
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """Return an application's database with two queues, and a view whose clock stands still."""
    url = postgres.empty_database() if request.param == "postgres" else None
    engine, stores = (
        create_engine(url or f"sqlite:///{tmp_path}/shop.sqlite"),
        mount(MetaData(), queues=["mail", "sms"]),
    )
    migrate.upgrade(engine, naming=stores.naming)
    with open_view(engine, clock=ManualClock()) as view:
        yield engine, stores, view
    engine.dispose()
    if url:
        postgres.drop(url)


def walk(read: Callable[..., Page], field: str = "id", by: str = "after") -> list[list[Any]]:
    """Return a field of the rows of each page. A page whose search has stopped ends with `...`."""
    pages = [read()]
    while pages[-1].after is not None:
        pages.append(read(**{by: pages[-1].after}))
    return [[row[field] for row in page.rows] + [...] * page.stopped for page in pages]


def figures(view: View, queue: str) -> list[str]:
    [counts] = view.browse.counts(queue)
    return [str(each) for each in (counts.backlog, counts.in_flight, counts.delayed, counts.dead)]


@pytest.mark.parametrize("kind", parameters(("opened", "postgres")))
def test_messages_have_the_states_of_the_data_frames(
    kind: str, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    with filled(kind, tmp_path, clock) as backend, view_of(kind, backend, clock) as view:
        browse, messages = view.browse, partial(view.browse.messages, "transport")
        assert browse.now() == datetime.fromtimestamp(NOW + 10, UTC)
        assert figures(view, "transport") == ["3+", "1", "1", "0"]
        assert figures(view, "localqueue") == ["3", "1", "0", "0"]
        assert [each.oldest_ready for each in browse.counts()] == [None, 10]
        for queue, rows in (("transport", "messages"), ("localqueue", "queue")):
            assert [row["state"] for row in browse.messages(queue).rows] == [row["state"] for row in view.peek(rows)]
        assert walk(partial(messages, most=3), "attempt") == [[1, 0, 1], [0, 1, 0], [0, 0]]
        assert walk(partial(messages, state="ready")) == [[...], [5, ...], [7]]
        assert walk(partial(messages, kind="second", most=1)) == [[2], [4], [6], [8]]
        assert walk(partial(messages, state="waiting", group_id="ready")) == [[8]]
        assert walk(partial(messages, state="delayed")) == [[3]]
        held = messages(state="in flight").rows[0]
        assert (held["locked_by"], held["due_at"]) == ("worker-1", browse.now() + timedelta(seconds=50))
        assert walk(partial(browse.keys, "user:", most=1), "value") == [['{"name": "Ada"}'], ["\ufffd"]]
        assert (browse.key("zone") or {})["state"] == "expired"
        assert browse.key("user") is browse.message("transport", 9) is None

        with_indexes = [view.explain(seq=seq) for seq in (2, 3, 5, 8)]
        monkeypatch.setattr(limits, "CAP", 100)
        assert with_indexes == [view.explain(seq=seq) for seq in (2, 3, 5, 8)]
        monkeypatch.setattr(limits, "CAP", 1)
        transport = backend.transport(clock=clock)
        transport.publish("new", Event(kind="first"))
        assert "1+ group comes before it" in view.explain("expired", capped=True).sentence
        assert view.explain("expired").data["ahead"] > 1

        # The redriven messages come before the one that holds their group.
        for _ in range(4):
            transport.publish("redriven", Event(kind="first"), 4)
        for _ in range(3):
            transport.dead_letter(transport.claim_many("worker", 1, min_priority=4)[0], "")
        transport.claim("worker", 60, min_priority=4)
        transport.redrive([10, 11, 12])
        assert walk(partial(messages, group_id="redriven"), "state") == [["waiting"] * 3 + ["in flight"]]
        assert view.explain("redriven").data["held"] == 13

        backend.localqueue(clock=clock).send_many(["later"] * 5, delay=600)
        monkeypatch.setattr(limits, "CAP", 10)
        assert figures(view, "localqueue") == ["3", "1+", "4+", "0"]


def test_file_of_another_program(tmp_path: Path, clock: ManualClock) -> None:
    with closing(sqlite3.connect(tmp_path / "transport.sqlite")) as file, file:
        for statement in TRANSPORT.schemas["sqlite"].tables:
            file.execute(NATIVE.of("transport").render(statement))
        file.execute("INSERT INTO groups (group_id) VALUES ('a'), ('b')")
        locks = [("a", "x", None), ("a", None, None), ("b", None, None), ("b", "x", 9e9), ("c", None, None)]
        insertion = "INSERT INTO messages VALUES (NULL, ?, CAST(? AS TEXT), ?, ?)"
        file.executemany(insertion, [(group, b'{"kind":"\xff"}', *lock) for group, *lock in [*locks, locks[1]]])
    (tmp_path / "localqueue.sqlite").write_text("no database" * 100)
    with open_view(tmp_path, clock=clock) as view:
        messages = partial(view.browse.messages, "transport", most=3)
        assert walk(messages, "state") == [["stuck", "ready", "waiting"], ["in flight", "orphaned", "waiting"]]
        assert {(row["kind"], row["attempt"]) for row in messages().rows} == {("\ufffd", None)}
        assert figures(view, "transport") == ["3+", "1", "0", "0"]
        assert [each.error is None for each in view.browse.counts()] == [True, False]
        assert view.browse.dead_letters("transport").rows == view.browse.failures().rows == []


KINDS = {
    '{"id":"17","kind":"charge"}': "charge",
    ' { "kind" : "a \\"b\\" \\u00e9\\ud83d\\ude00" }': 'a "b" é😀',
    '{"data":{"kind":"inner","list":[{"a":"]}"}]},"kind":"outer"}': "outer",
    '{"nul":"\\u0000","half":"\\ud800","kind":"mail"}': "mail",
    '{"a\\"kind":"no","data":{"kind":"inner"}}': None,
    '[{"kind":"inner"}]': None,
    '{"kind":5}': None,
    '{"kind": broken}': None,
    '{"kind":"\\q"}': None,
    '"kind"': None,
    "é" * 40_000: None,
}


def test_dead_letters_with_any_payload(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, _, view = shop
    rows = [{"id": id, "payload": payload, "reason": f"E{id % 3}"} for id, payload in enumerate(KINDS, 1)]
    with engine.begin() as connection:
        values = "VALUES (:id, 'json', :payload, 0, 5, :reason, 1000)"
        connection.execute(text(f"INSERT INTO qstore_mail_localqueue_dead_letters {values}"), rows)
    dead = partial(view.browse.dead_letters, "mail")
    assert walk(dead, "kind") == [list(KINDS.values())]
    assert walk(partial(dead, reason="E1")) == [[1, 4, ...], [7, ...], [10]]
    assert dead(after=10).rows[0]["payload"] == "é" * 200
    long = view.browse.message("mail", 11) or {}
    assert (long["state"], long["payload"], long["size"], long["is_cut"]) == ("dead", "é" * 32_768, 80_000, True)
    assert figures(view, "mail") == ["0", "0", "0", "3+"]

    monkeypatch.setattr("qstore.explore.browse.listing.MOST_REASONS", 1)
    matches = view.browse.dead_matches("mail")
    assert (matches.count, matches.up_to, matches.stopped, matches.other_reasons) == (4, 4, True, 2)
    assert [(each["reason"], each["count"]) for each in matches.reasons] == [("E1", 2)]
    assert list(view.dead_letters(queue="mail", reason="E1").batches(1, up_to=matches.up_to)) == [[1], [4]]
    assert view.dead_letters(queue="mail", kind='a "b" é😀').count() == 1


def test_failures_totals_and_schedules(shop: Shop) -> None:
    engine, stores, view = shop
    browse, now = view.browse, view.browse.now()
    minute = now.replace(second=0)
    failed = {"message_id": 1, "kind": "send", "attempt": 1, "outcome": "failed", "error": "KeyError"}
    attempts = [
        failed | {"queue": ("mail", "sms")[id % 2], "started_at": now - timedelta(seconds=(9 - id) // 3)}
        for id in range(1, 10)
    ]
    attempts[0]["error"], attempts[8]["outcome"] = "OSError", "succeeded"
    totals = [(minute, "", 9), (minute, "send", None), (minute - timedelta(hours=2), "", 1)]
    alive = {"queues": '["mail"]', "schedules": '["report"]', "messages": "[]", "version": "", "started_at": now}
    with engine.begin() as connection:
        connection.execute(insert(stores.ActivityAttempt), attempts)
        connection.execute(insert(stores.ActivityWorker), alive | {"worker_id": "w", "seen_at": now})
        for at, kind, backlog in totals:
            total = {"minute": at, "queue": "mail", "kind": kind, "succeeded": 2, "failed": 1, "backlog": backlog}
            connection.execute(insert(stores.ActivityTotal), total)
    assert walk(partial(browse.failures, most=3), by="before") == [[8, 7, 6], [5, 4, 3], [2, 1]]
    assert walk(partial(browse.failures, error="OS"), by="before") == [[...], [...], [1]]
    assert browse.errors("mail", since=1) == [
        {"queue": "mail", "kind": "send", "error": "KeyError", "pattern": "KeyError", "count": 3, "last": now}
    ]
    assert browse.minutes() == [{"minute": minute, "queue": "mail", "succeeded": 4, "failed": 2, "backlog": 9}]

    localkv = stores.localkv(engine)
    for name, definition in (("report", "0 4 * * * in Europe/Berlin"), ("sync", "every 60 s")):
        state = State(queue="mail", definition=definition, first_seen={definition: now - timedelta(hours=1)})
        localkv.put(KEY_PREFIX + name, state.model_dump_json().encode())
    localkv.put(KEY_PREFIX + "broken", b"\xff")
    assert [(each["name"], each["next_tick"], each["has_worker"]) for each in browse.schedules()] == [
        ("broken", None, False),
        ("report", datetime(2023, 11, 15, 3, tzinfo=UTC), True),
        ("sync", minute, False),
    ]

    refused: dict[str, Callable[[], object]] = {
        "before": lambda: browse.failures(before="7"),
        "state": lambda: browse.messages("mail", state="waiting"),
        "group_id": lambda: browse.messages("mail", group_id="a"),
        "store": lambda: browse.keys(store="mail"),
    }
    for field, call in refused.items():
        with pytest.raises(InvalidInput, match=field):
            call()


@pytest.mark.postgresql
def test_on_a_server_a_search_for_one_held_state_does_not_read_the_other(tmp_path: Path, clock: ManualClock) -> None:
    with filled("postgres", tmp_path, clock) as backend, view_of("postgres", backend, clock) as view:
        transport = backend.transport(clock=clock)
        for number in range(4):
            transport.publish(f"late {number}", Event(kind="first"), 4)
            transport.claim("worker", 60, min_priority=4)
        assert walk(partial(view.browse.messages, "transport", state="delayed")) == [[3]]
