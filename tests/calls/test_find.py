"""The filter, and searches in pages."""

import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from unittest.mock import Mock
from uuid import UUID

import pytest
from pydantic import PlainSerializer
from pydantic_core import from_json
from sqlalchemy import event

import qstore
from qstore.calls import search
from qstore.calls.filter import CallFilter
from qstore.calls.operations import Calls
from tests.calls.scene import Scene
from tests.support.application import no_statements
from tests.tasks.kinds import mysql_in_ci

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_database="postgresql", sync_scene="default")]


@pytest.mark.exhaustive_if(each_app=["async postgresql", "async mysql"], scene="default")
@mysql_in_ci("each_app")
def test_each_condition(scene):
    refs = scene.each_state()
    scene.app.clock.advance(3600 - 30)
    other, sent_at = scene.send("refund", group="mine", name="charge"), scene.now()
    assert scene.refs() == [other, *reversed(refs.values())]
    assert scene.refs(limit=2) == [other, refs["queued"]]
    assert scene.refs(task="charge") == scene.refs(until=sent_at - timedelta(seconds=1)) == [*reversed(refs.values())]
    assert scene.refs(task="refund", queue=scene.name) == scene.refs(since="1m") == scene.refs(since=sent_at) == [other]
    assert scene.refs(queue="reports") == scene.refs(task="charg") == scene.refs(until="2h") == []
    assert scene.refs(group="mine") == ([other] if scene.is_ordered else [])
    assert scene.refs(state=["dead", "expired"]) == [refs["expired"], refs["dead"]]
    for name, ref in refs.items():
        assert scene.refs(arguments={"name": name}) == [ref]
        assert name in ("queued", "delayed") or scene.refs(state=name) == [ref]


def test_arguments_are_equal_as_json(sync_scene):
    scene = sync_scene
    values = [17, 170, "17", 1, True, None, 1.5, "é/%_\\\0", [1, True], [1, 1], {"a": 1, "b": 2}, 2**70]
    refs = [scene.send(value=value) for value in values]
    scene.send(inner={"value": 17}), scene.send(other=17)
    for value, ref in zip(values, refs, strict=True):
        assert scene.refs(arguments={"value": value}) == [ref]
    assert scene.refs(arguments={"value": 17.0}) == [refs[0]]
    assert scene.refs(arguments={"value": {"b": 2, "a": 1}}) == [refs[-2]]
    assert scene.refs(arguments={"value": 17, "other": 17}) == []
    typed = scene.calls.find(CallFilter(argument_texts={"value": "17"})).calls
    assert [call.ref for call in typed] == [refs[2], refs[0]]
    spaced = scene.store(json.dumps({"kind": "größe", "data": {"größe": 5, "text": "é/", "id": 3}}))
    assert scene.refs(task="größe", arguments={"größe": 5, "text": "é/", "id": 3}) == [spaced]


def test_values_are_compared_as_send_encodes_them(app):
    @app.tasks.task
    def pay(
        key: UUID, at: datetime, amount: Decimal, code: Annotated[int, PlainSerializer(str)], tries: int = 3
    ) -> None:
        pass

    arguments = {"key": UUID(int=7), "at": datetime(2030, 1, 1, tzinfo=UTC), "amount": Decimal("12.50"), "code": 5}
    sent = pay.send(app.engine, **arguments)
    for name, value in arguments.items():
        for task in (pay, "pay", None):
            assert [call.ref for call in app.tasks.find(app.engine, task=task, arguments={name: value})] == [sent.ref]
    assert [call.ref for call in app.tasks.find(app.engine, arguments={"tries": 3})] == [sent.ref]


def test_pages_merge_the_queues_and_end_with_the_calls_without_a_time(each_database):
    plain, ordered = Scene(each_database, "default"), Scene(each_database, "orders")
    dated, undated = [], []
    for scene in (plain, ordered, ordered, plain, plain, ordered):
        dated.append(scene.send())
        undated.append(ordered.store('{"kind":"charge","data":{"sent_at":1}}'))
    expected = dated[::-1] + undated[::-1]
    assert plain.refs() == expected
    assert plain.refs(until=0) == dated[::-1]
    for limit in (1, 4, 6, 12):
        pages = [plain.calls.find(limit=limit)]
        while pages[-1].next:
            pages.append(plain.calls.find(limit=limit, after=pages[-1].next))
        assert [call.ref for page in pages for call in page.calls] == expected
        assert [len(page.calls) for page in pages] == [limit] * (12 // limit)


def test_a_search_whose_time_is_over_says_how_far_it_has_looked(sync_scene, monkeypatch):
    monkeypatch.setattr(search, "MOST", 4)
    monkeypatch.setattr(search, "RANGE", 4)
    scene, wanted = sync_scene, CallFilter(arguments={"number": 0})
    first, *_ = [scene.send(number=number) for number in range(10)]
    page = scene.calls.find(wanted, seconds=0)
    assert (page.calls, page.is_cut, page.looked_at) == ([], True, 4)
    rest = scene.calls.find(wanted, after=page.next)
    assert ([call.ref for call in rest.calls], rest.is_cut, rest.next) == ([first], False, None)


def test_only_rows_with_the_wanted_text_are_parsed(sync_scene, monkeypatch):
    refs, parse = [sync_scene.send(order_id=number) for number in range(5)], Mock(wraps=from_json)
    monkeypatch.setattr(search, "from_json", parse)
    assert sync_scene.refs(arguments={"order_id": 3}) == [refs[3]]
    assert parse.call_count <= 2


def test_a_search_only_reads(each_database):
    scene, statements = Scene(each_database, "default"), []
    scene.each_state()
    event.listen(scene.app.engine, "before_cursor_execute", lambda *given: statements.append(given[2]))
    assert len(scene.refs(task="charge")) == 7
    assert {each.split()[0] for each in statements} <= {"SELECT", "PRAGMA", "DESCRIBE"}


def test_a_view_needs_no_code_of_the_application(sync_scene):
    refs = sync_scene.each_state()
    with qstore.open_view(sync_scene.app.engine.url.render_as_string(hide_password=False)) as view:
        assert Calls(view.places).status(refs["dead"]) == sync_scene.ask("status", refs["dead"])


def test_calls_in_a_native_file(tmp_path):
    with qstore.LocalQueueRepository.open(tmp_path, name="mails") as queue:
        ids = queue.send_many([{"kind": "mail", "data": {"to": name}} for name in "ab"])
    with qstore.open_view(tmp_path) as view:
        [call] = Calls(view.places).find(CallFilter(arguments={"to": "b"})).calls
    assert (call.ref, call.state) == (f"mails:{ids[1]}", "queued")


@no_statements
@pytest.mark.parametrize(
    ("conditions", "message"),
    [
        ({"state": "failed"}, "queued.*expired"),
        ({"queue": "other"}, "default"),
        ({"since": "yesterday"}, "12h"),
        ({"until": datetime(2030, 1, 1)}, "time zone"),  # noqa: DTZ001  it must be refused
        ({"arguments": [17]}, "a dict"),
        ({"arguments": {"order": object()}}, "a value for order"),
        ({"order_id": 17}, "no such condition"),
        ({"task": 17}, "task"),
        ({"limit": 0}, "limit"),
    ],
)
def test_bad_conditions(app, conditions, message):
    with pytest.raises(qstore.InvalidInput, match=message):
        app.tasks.find(app.engine, **conditions)


def test_a_bad_position(app):
    with pytest.raises(qstore.InvalidInput, match="earlier page"):
        Scene(app, "default").calls.find(after="17")
