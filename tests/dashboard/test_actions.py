"""What the actions of the dashboard change."""

import logging
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine

from qstore import LocalQueueRepository, StoreBusy, TransportRepository, migrate, mount
from qstore.calls import batches
from tests.support.dashboard_calls import FORM, SAME_ORIGIN, act, add, call, confirm, contents, counted, text_of

pytestmark = pytest.mark.slow


def try_each_action(app: Any, queue: Any, target: Any, *, has_tasks: bool = False) -> None:
    name = queue.name
    first, second, third, fourth = (add(queue, dead=reason) for reason in ("a", "b", "timeout", "refused"))
    released, deleted = add(queue), add(queue)
    assert confirm(app, "delete", queue=name, id=deleted)().location.endswith("done=delete&count=1")
    redriven = "retry" if has_tasks else "redrive"
    assert f"done={redriven}&count=1" in confirm(app, "redrive", queue=name, id=first)().location
    assert confirm(app, "delete-dead", queue=name, id=second)().location.endswith("done=delete-dead&count=1")
    assert f"done={redriven}&count=1" in confirm(app, "redrive", queue=name, reason="time")().location
    assert act(app, "release", name, id=released, state="in flight", attempt=1).location == "./?done=release&count=1"
    assert act(app, "pause", name, note="incident").location == "./?done=pause&count=1"
    ready = dict.fromkeys((first, third, released), "ready")
    assert contents(target, name) == {"messages": ready, "dead": [fourth], "pauses": ["incident"]}
    assert confirm(app, "delete-dead", queue=name)().location.endswith("done=delete-dead&count=1")
    assert act(app, "resume", name).location == "./?done=resume&count=1"
    assert act(app, "delete", name, calls=counted(name, running=[deleted])).location.endswith("count=0&skipped=1")
    assert contents(target, name) == {"messages": ready, "dead": [], "pauses": []}


@pytest.mark.parametrize("as_url", [False, True], ids=["engine", "url"])
def test_each_action_on_mounted_queues(empty_engine: Engine, create: Any, as_url: bool) -> None:
    stores = mount(MetaData(), queues=["mail"], ordered_queues=["orders"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    app = create(empty_engine.url if as_url else empty_engine)
    try_each_action(app, stores.localqueue(empty_engine, name="mail"), empty_engine, has_tasks=True)
    try_each_action(app, stores.transport(empty_engine, name="orders"), empty_engine, has_tasks=True)


def test_each_action_in_a_data_directory(create: Any, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path, name="mail") as mail, TransportRepository.open(tmp_path) as transport:
        try_each_action(create(kind="asgi"), mail, tmp_path)
        try_each_action(create(kind="asgi"), transport, tmp_path)


@pytest.mark.usefixtures("without_doctor")
def test_each_action_with_an_engine_on_the_file_of_a_named_queue(create: Any, tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/mail.localqueue.sqlite")
    with LocalQueueRepository.open(tmp_path, name="mail") as mail:
        try_each_action(create(engine), mail, tmp_path)
    engine.dispose()


def test_a_bulk_action_changes_only_what_its_confirmation_has_counted(
    create: Any, queue: LocalQueueRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "BATCH", 2)
    app, reason = create(), "a\nb & c+d\r\n"
    kept = [add(queue, dead="a\r\nb & c+d\r\n"), add(queue, dead=reason, kind="sms")]
    for _ in range(5):
        add(queue, dead=reason)
    press = confirm(app, "delete-dead", queue="localqueue", exact_reason=reason, kind="mail")
    kept.append(add(queue, dead=reason))
    add(queue, dead="")
    assert "No dead letter matches" in text_of(call(app, "/confirm?action=delete-dead&queue=localqueue&older_than=1h"))
    assert confirm(app, "delete-dead", queue="localqueue", exact_reason="")().location.endswith("count=1")
    assert press().location.endswith("count=5")
    assert contents(tmp_path, "localqueue")["dead"] == kept


def test_a_bad_form_changes_nothing(create: Any, queue: LocalQueueRepository, tmp_path: Path) -> None:
    app, dead = create(), add(queue, dead="timeout")
    calls = f"calls={counted('localqueue', dead=[dead])}"
    errors = {
        "": "calls: expected this field",
        f"{calls}&reason=other": "found 'reason'",
        f"{calls}&bulk=1&bulk=1": "found 'bulk' again",
        f"{calls}&bulk=yes": "found 'yes'",
        f"{calls}&back=%ff": "expected UTF-8",
        "calls=": "expected the calls that a page has counted",
        "calls=é": "expected the calls that a page has counted",
        calls[:-12]: "expected the calls that a page has counted",
        f"calls={counted('localqueue', dead=[2**63])}": "calls: expected",
        f"calls={counted('other', dead=[dead])}": "expected one of localqueue",
        f"{calls}&back=//other.example/": "back: expected a page",
        f"{calls}&back=https://other.example/": "back: expected a page",
        f"{calls}&back=../admin": "back: expected a page",
    }
    for body, error in errors.items():
        url = "/act?action=delete-dead&queue=localqueue"
        response = call(app, url, SAME_ORIGIN | FORM, method="POST", body=body.encode())
        assert (response.status_code, error in text_of(response)) == (400, True), body
    as_json = call(app, f"{url}&{calls}", SAME_ORIGIN, method="POST", body=b'{"reason": "other"}')
    assert as_json.status_code == 415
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
    redrive = LocalQueueRepository.redrive

    def failing(self: Any, ids: list[int]) -> int:
        if last in ids:
            raise StoreBusy("locked")
        return redrive(self, ids)

    monkeypatch.setattr(batches, "BATCH", 2)
    monkeypatch.setattr(LocalQueueRepository, "redrive", failing)
    response = confirm(create(), "redrive", queue="localqueue")()
    assert response.status_code == 503
    assert "Stopped after 2 of 3." in text_of(response)
    assert "redrive bulk='1' calls='localqueue:1, localqueue:2, localqueue:3'" in caplog.text
    assert "failed: Stopped after 2 of 3." in caplog.text
    assert queue.count_ready() == 2


def test_a_pause_without_the_activity_store_says_what_is_missing(empty_engine: Engine, create: Any) -> None:
    migrate.upgrade(empty_engine, naming=mount(MetaData()).naming)
    response = act(create(empty_engine), "pause", "localqueue")
    assert response.status_code == 409
    assert "--store activity" in text_of(response)
