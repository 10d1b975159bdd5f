"""The details of arguments stay out of what shows or finds a call, and follow the arguments that replace others."""

import pytest
from pydantic import BaseModel
from sqlalchemy import JSON, column, select, table

from qstore import open_view
from tests.calls.displays import app, displays
from tests.support.application import BOTH_KINDS

__all__ = ["app"]

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("queue", BOTH_KINDS)]


class Change(BaseModel):
    name: str | None = None
    phone: str | None = None


def changing(app, queue):
    @app.task(queue=queue)
    def apply(customer: int, change: Change) -> None:
        app.calls.append(change.model_dump(exclude_unset=True))

    return apply


def test_filters_and_displays_have_the_plain_arguments(app, queue):
    sent = changing(app, queue).send(app.engine, 7, Change(name="Ada"))

    [found] = app.tasks.find(app.engine, arguments={"customer": 7})
    page, listed, _ = displays(app, sent)

    assert found.arguments == {"customer": 7, "change": {"name": "Ada", "phone": None}}
    arguments_on_page, _ = page.split("The call as it is stored")
    for shown in (arguments_on_page, listed):
        assert "Ada" in shown
        assert "unset" not in shown


def test_the_view_of_calls_has_the_plain_arguments(app, queue):
    changing(app, queue).send(app.engine, 7, Change(name="Ada"))

    with open_view(app.engine) as view, view.engine.connect() as connection:
        arguments = connection.scalar(select(column("arguments", JSON)).select_from(table("qstore_calls_view")))

    assert arguments == {"customer": 7, "change": {"name": "Ada", "phone": None}}


def test_a_replacing_send_brings_its_own_details(app, queue):
    sender = changing(app, queue).options(unique="customer:7", replace=True)
    sender.send(app.engine, 7, Change(name="Ada"))
    sender.send(app.engine, 7, Change(name="Ada", phone=None))
    app.drain()

    assert app.calls == [{"name": "Ada", "phone": None}]
