"""A listing has all matches, and a filter by an argument finds what its user means, or is refused."""

from datetime import date

import pytest

import qstore
from tests.calls.commands import command
from tests.support.dashboard_pages import browsing

pytestmark = pytest.mark.slow


def test_listings_return_all_matches_unless_they_get_a_limit(scene):
    app = scene.app
    app.recorder(queue=scene.name).send_many(app.engine, [{}] * 130)

    assert len(scene.ask("find", task="record")) == 130
    assert len(scene.ask("find", task="record", limit=3)) == 3
    assert len(scene.queue.peek()) == 130


def test_a_filter_matches_the_calls_that_leave_an_argument_to_its_default(scene):
    app = scene.app

    @app.task(name="remind", queue=scene.name)
    def remind(channel: str = "sms", day: date = date(2030, 1, 1)) -> None: ...

    @app.task(name="greet", queue=scene.name)
    def greet(channel: str = "mail") -> None: ...

    passed = remind.send(app.engine, channel="sms")
    left_out = remind.send(app.engine)
    remind.send(app.engine, channel="mail", day=date(2031, 1, 1))
    greet.send(app.engine)
    by_sms = [left_out.ref, passed.ref]

    assert scene.refs(arguments={"channel": "sms"}) == by_sms
    assert scene.refs(arguments={"day": date(2030, 1, 1)}) == by_sms
    assert scene.ask("cancel_all", task=remind, arguments={"channel": "sms"}) == 2
    assert scene.refs(arguments={"channel": "sms"}, state="cancelled") == by_sms


def test_a_call_that_has_not_kept_its_arguments_matches_no_default(app):
    @app.task(name="remind", keep_arguments=False)
    def remind(channel: str = "sms") -> None: ...

    remind.send(app.engine, channel="mail")
    app.drain()

    assert app.tasks.find(app.engine, arguments={"channel": "sms"}) == []


def test_a_name_with_a_dot_is_refused_unless_an_argument_has_it(app):
    refusal = "does not look into nested values"
    app.recorder().send(app.engine, {"email": "ada"})

    for name in ("calls", "cancel", "retry"):
        assert refusal in str(command(app, f"{name} --arg value.email=ada", code=1).exception)
    with pytest.raises(qstore.InvalidInput, match=refusal):
        app.tasks.cancel_all(app.engine, arguments={"value.email": "ada"})
    with qstore.open_view(app.engine) as view, pytest.raises(qstore.InvalidInput, match=refusal):
        view.calls(arguments={"value.email": "ada"})
    with browsing(app.engine) as visit:
        assert refusal in visit("calls?search=value.email%3Dada").text

    @app.task(name="tag")
    def tag(**values: str) -> None: ...

    call = tag.send(app.engine, **{"value.email": "ada"})
    assert call.ref in command(app, "calls --arg value.email=ada --json").stdout
    assert command(app, "calls --arg value.email=bob --json").stdout == ""
    assert app.tasks.cancel_all(app.engine, arguments={"value.email": "ada"}) == 1
