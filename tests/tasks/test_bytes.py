"""A parameter or a result of the type `bytes` takes any bytes."""

from typing import Any

import pytest

from qstore import InvalidInput, open_view, steps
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
def test_a_filter_finds_a_call_by_any_bytes(app: Application) -> None:
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    task = task_of(app, bytes)
    call = task.send(app.engine, PNG)
    task.send(app.engine, b"\xff")

    assert [found.ref for found in app.tasks.find(app.engine, arguments={"value": PNG})] == [call.ref]
    with open_view(app.engine, naming=app.tasks.stores.naming) as view:  # it does not know the task's annotations
        assert list(view.calls(arguments={"value": PNG}).ref) == [call.ref]
