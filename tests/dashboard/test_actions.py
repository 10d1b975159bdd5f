"""What the actions of the dashboard change."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine

from qstore import LocalQueueRepository, StoreBusy, TransportRepository, migrate, mount
from qstore.dashboard.actions import messages
from qstore.queues.internals import QueueInternals
from tests.support.dashboard_calls import FORM, SAME_ORIGIN, act, add, call, contents, text_of


def try_each_action(app: Any, queue: Any, target: Any, *, has_tasks: bool = False) -> None:
    name = queue.name
    first, second, third, fourth = (add(queue, dead=reason) for reason in ("a", "b", "timeout", "timeout"))
    released, deleted = add(queue), add(queue)
    forms: list[tuple[str, dict[str, Any]]] = [
        ("redrive", {"id": first}),
        ("delete-dead", {"id": second}),
        ("redrive", {"reason": "time", "up_to": third}),
        ("release", {"id": released, "state": "in flight", "attempt": 1}),
        ("delete", {"id": deleted, "state": "in flight", "attempt": 1}),
        ("pause", {"note": "incident"}),
    ]
    for action, fields in forms:
        done = "retry" if action == "redrive" and has_tasks else action
        assert act(app, action, name, **fields).location == f"./?done={done}&count=1"
    ready = dict.fromkeys((first, third, released), "ready")
    assert contents(target, name) == {"messages": ready, "dead": [fourth], "pauses": ["incident"]}
    assert act(app, "delete-dead", name, up_to=fourth).location == "./?done=delete-dead&count=1"
    assert act(app, "resume", name).location == "./?done=resume&count=1"
    assert act(app, "delete", name, id=deleted, state="in flight", attempt=1).status_code == 409
    assert contents(target, name) == {"messages": ready, "dead": [], "pauses": []}


@pytest.mark.slow
@pytest.mark.parametrize("as_url", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["engine", "url"])
def test_each_action_on_mounted_queues(empty_engine: Engine, create: Any, as_url: bool) -> None:
    stores = mount(MetaData(), queues=["mail"], ordered_queues=["orders"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    app = create(empty_engine.url if as_url else empty_engine)
    try_each_action(app, stores.localqueue(empty_engine, name="mail"), empty_engine, has_tasks=True)
    try_each_action(app, stores.transport(empty_engine, name="orders"), empty_engine, has_tasks=True)


@pytest.mark.slow
def test_each_action_in_a_data_directory(create: Any, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path, name="mail") as mail, TransportRepository.open(tmp_path) as transport:
        try_each_action(create(kind="asgi"), mail, tmp_path)
        try_each_action(create(kind="asgi"), transport, tmp_path)


def test_each_action_with_an_engine_on_the_file_of_a_named_queue(create: Any, tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/mail.localqueue.sqlite")
    with LocalQueueRepository.open(tmp_path, name="mail") as mail:
        try_each_action(create(engine), mail, tmp_path)
    engine.dispose()


def test_a_bulk_action_changes_only_what_matches_up_to_the_confirmed_id(
    create: Any, queue: LocalQueueRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "BATCH", 2)
    app, reason = create(), "a\nb & c+d\r\n"
    kept = [add(queue, dead="a\r\nb & c+d\r\n"), add(queue, dead=reason, kind="sms")]
    *_, up_to = (add(queue, dead=reason) for _ in range(5))
    kept.append(add(queue, dead=reason))
    unnamed = add(queue, dead="")
    assert act(app, "delete-dead", "localqueue", older_than="1h", up_to=unnamed).location.endswith("count=0")
    assert act(app, "delete-dead", "localqueue", exact_reason="", up_to=unnamed).location.endswith("count=1")
    response = act(app, "delete-dead", "localqueue", exact_reason=reason, kind="mail", up_to=up_to)
    assert response.location.endswith("count=5")
    assert contents(tmp_path, "localqueue")["dead"] == kept


def test_a_bad_form_changes_nothing(create: Any, queue: LocalQueueRepository, tmp_path: Path) -> None:
    app, dead = create(), add(queue, dead="timeout")
    errors = {
        "": "expected an id, or up_to",
        "up_to=9&reasn=other": "found 'reasn'",
        "up_to=9&reason=other&reason=time": "found 'reason' again",
        "up_to=9&reason=": "reason: expected at least 1 byte",
        "up_to=9&kind=": "kind: expected at least 1 byte",
        "up_to=9&reason=%ff": "expected UTF-8",
        "up_to=9&older_than=soon": "found 'soon'",
        "up_to=": "up_to: expected the id",
        "up_to=9&id=1": "found both",
        "id=one": "found 'one'",
        f"id={2**63}": "id: expected",
        "id=1&back=//other.example/": "back: expected a page",
        "id=1&back=https://other.example/": "back: expected a page",
        "id=1&back=../admin": "back: expected a page",
    }
    for body, error in errors.items():
        url = "/act?action=delete-dead&queue=localqueue"
        response = call(app, url, SAME_ORIGIN | FORM, method="POST", body=body.encode())
        assert (response.status_code, error in text_of(response)) == (400, True), body
    as_json = call(app, f"{url}&up_to=9", SAME_ORIGIN, method="POST", body=b'{"reason": "other"}')
    assert as_json.status_code == 415
    assert "expected one of localqueue" in text_of(act(app, "delete-dead", "other", id=dead))
    assert "found 'purge'" in text_of(act(app, "purge", "localqueue"))
    assert contents(tmp_path, "localqueue")["dead"] == [dead]


@pytest.mark.usefixtures("queue")
def test_an_action_returns_to_its_page_and_is_logged_in_one_line(create: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "qstore.dashboard")
    response = act(create(), "pause", "localqueue", note="a\nb\x1b", back="queue?name=localqueue&done=redrive&count=7")
    assert (response.status_code, response.location) == (303, "queue?name=localqueue&done=pause&count=1")
    assert caplog.messages == [r"pause queue='localqueue' note='a\nb\x1b' from 127.0.0.1: 1 changed"]


def test_a_bulk_action_that_fails_midway_says_how_many_it_has_changed(
    create: Any, queue: LocalQueueRepository, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    *_, last = (add(queue, dead="timeout") for _ in range(3))
    change = QueueInternals.change_dead

    def failing(self: Any, name: Any, ids: list[int], dead_by: float) -> int:
        if last in ids:
            raise StoreBusy("locked")
        return change(self, name, ids, dead_by)

    monkeypatch.setattr(messages, "BATCH", 2)
    monkeypatch.setattr(QueueInternals, "change_dead", failing)
    response = act(create(), "redrive", "localqueue", up_to=last)
    assert response.status_code == 503
    assert "Stopped after 2 were returned to the queue" in text_of(response)
    assert "failed after 2 changed: locked" in caplog.text
    assert queue.count_ready() == 2


def test_a_pause_without_the_activity_store_says_what_is_missing(empty_engine: Engine, create: Any) -> None:
    migrate.upgrade(empty_engine, naming=mount(MetaData()).naming)
    response = act(create(empty_engine), "pause", "localqueue")
    assert response.status_code == 409
    assert "--store activity" in text_of(response)
