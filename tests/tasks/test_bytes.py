"""A parameter or a result of the type `bytes` takes any bytes."""

import json
from typing import Annotated, Any

import pytest
from annotated_types import MaxLen
from pydantic import Base64Bytes, Field, PlainSerializer, StrictBytes, conbytes

from qstore import InvalidInput, InvalidType, open_view, steps
from tests.support.application import Application, only_sqlite
from tests.tasks.defining import task_of

pytestmark = pytest.mark.slow

PNG = b"\x89PNG\0"
STORED_PNG = {"base64": "iVBORwA="}


@pytest.mark.parametrize("annotation", [bytes, bytes | None])
def test_utf8_is_stored_as_text_and_other_bytes_as_base64(app: Application, annotation: Any) -> None:
    values = [PNG, "é\0".encode(), b"", b'{"base64": "iVBORwA="}']
    task_of(app, annotation).send_many(app.engine, [{"value": value} for value in values])

    stored = [message.payload["data"]["value"] for message in app.waiting()]
    app.drain()

    assert stored == [STORED_PNG, "é\0", "", '{"base64": "iVBORwA="}']
    assert app.calls == values


SHAPES = [
    (list[bytes], lambda part: [part]),
    (list[bytes | None] | None, lambda part: [part, None]),
    (dict[str, bytes], lambda part: {"base64": part}),
    (dict[str, list[bytes]], lambda part: {"files": [part]}),
    (tuple[bytes, ...], lambda part: (part, part)),
    (list[tuple[str, bytes]], lambda part: [("name", part)]),
    (Annotated[bytes, Field(min_length=1, max_length=5, description="a picture")], lambda part: part),
    (Annotated[bytes, MaxLen(5), "a picture"] | None, lambda part: part),
    (Annotated[bytes | None, Field(max_length=5)], lambda part: part),
    (Annotated[list[bytes], Field(max_length=1)], lambda part: [part]),
    (conbytes(max_length=5), lambda part: part),
]
"""Annotations, each with a function that puts bytes into a value of that type."""


@only_sqlite
def test_containers_and_annotated_lengths_take_any_bytes(app: Application) -> None:
    for annotation, around in SHAPES:
        task_of(app, annotation).send(app.engine, around(PNG))
    app.drain()

    assert app.calls == [around(PNG) for _, around in SHAPES]


@only_sqlite
def test_utf8_in_a_container_has_the_form_that_earlier_releases_write_and_read(app: Application) -> None:
    for annotation, around in SHAPES:
        task_of(app, annotation).send(app.engine, around("é".encode()))

    stored = [message.payload["data"]["value"] for message in app.waiting()]
    app.drain()

    assert stored == json.loads(json.dumps([around("é") for _, around in SHAPES]))
    assert app.calls == [around("é".encode()) for _, around in SHAPES]


@only_sqlite
def test_a_length_still_limits_the_bytes(app: Application) -> None:
    with pytest.raises(InvalidInput, match="at most 4 bytes"):
        task_of(app, list[Annotated[bytes, Field(max_length=4)]]).send(app.engine, [PNG])
    with pytest.raises(InvalidInput, match="at most 4"):
        task_of(app, Annotated[bytes | None, Field(max_length=4)]).send(app.engine, PNG)


@only_sqlite
def test_other_annotated_bytes_keep_their_own_form(app: Application) -> None:
    as_text = Annotated[bytes, Field(max_length=9), PlainSerializer(lambda value: value.decode(), when_used="json")]
    task_of(app, list[Base64Bytes]).send(app.engine, [b"aGVsbG8="])
    for annotation in (StrictBytes, Annotated[bytes, Field(strict=True)], as_text):
        with pytest.raises(InvalidInput):
            task_of(app, annotation).send(app.engine, PNG)

    assert [message.payload["data"]["value"] for message in app.waiting()] == [["YUdWc2JHOD0="]]


@only_sqlite
def test_optional_bytes_take_none(app: Application) -> None:
    task_of(app, bytes | None).send(app.engine, None)
    app.drain()

    assert app.calls == [None]


@only_sqlite
@pytest.mark.parametrize("value", ["text", STORED_PNG, None])
def test_a_value_that_would_arrive_as_other_bytes_is_refused(app: Application, value: Any) -> None:
    with pytest.raises(InvalidInput, match="bytes"):
        task_of(app, bytes).send(app.engine, value)


@only_sqlite
@pytest.mark.parametrize("stored", [{"base64": "?"}, {"base64": "é"}, {"base64": 1}, STORED_PNG | {"zip": True}])
def test_a_malformed_object_does_not_reach_the_task(app: Application, stored: Any) -> None:
    task = task_of(app, bytes)
    app.put("default", kind=task.name, data={"value": stored})
    app.drain()

    assert app.calls == []


@only_sqlite
def test_the_results_of_a_task_and_of_a_replayed_step_can_be_any_bytes(app: Application) -> None:
    def render() -> bytes:
        app.calls.append("render")
        return PNG

    @app.task(keep_result=600, atomic=False)
    def thumbnail() -> bytes | None:
        image = steps.run("render", render)
        steps.sleep("pause", 10)
        return image

    call = thumbnail.send(app.engine)
    app.drain()
    app.clock.advance(11)
    app.drain()

    assert app.calls == ["render"]
    assert thumbnail.result(app.engine, call) == PNG


@only_sqlite
def test_a_text_among_bytes_is_refused_with_both_types(app: Application) -> None:
    with pytest.raises(InvalidType, match="expected bytes, found str"):
        task_of(app, list[bytes]).send(app.engine, ["abc"])


@only_sqlite
def test_a_filter_finds_a_call_by_a_list_of_any_bytes(app: Application) -> None:
    task = task_of(app, list[bytes])
    call = task.send(app.engine, [PNG])
    task.send(app.engine, [b"\xff"])

    assert [found.ref for found in app.tasks.find(app.engine, arguments={"value": [PNG]})] == [call.ref]


@only_sqlite
def test_a_filter_finds_a_call_by_any_bytes(app: Application) -> None:
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    task = task_of(app, bytes)
    call = task.send(app.engine, PNG)
    task.send(app.engine, b"\xff")

    assert [found.ref for found in app.tasks.find(app.engine, arguments={"value": PNG})] == [call.ref]
    with open_view(app.engine, naming=app.tasks.stores.naming) as view:  # it does not know the task's annotations
        assert list(view.calls(arguments={"value": PNG}).ref) == [call.ref]
