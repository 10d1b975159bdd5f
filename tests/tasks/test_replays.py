"""Tests of replays: sleeps whose time has passed, `tasks.drain`, and the cost of a replayed step."""

import gc
import weakref
from datetime import timedelta
from functools import partial, wraps

import pytest

import qstore
from qstore import steps
from qstore.tasks.arguments import parameters
from qstore.tasks.steps import strict
from tests.support.application import only_sqlite
from tests.support.workflows import drain_in, in_session, pass_sleeps, state_of, step_with, workflow

pytestmark = pytest.mark.slow

sync_and_async = pytest.mark.parametrize("each_app", ["sqlite", "async sqlite"], indirect=True)


@sync_and_async
def test_a_sleep_and_a_wait_can_end_at_a_date(each_app):
    app = each_app
    arrival = app.clock.now + 30
    departure = app.clock.now + 90

    @workflow(app, max_attempts=1)
    async def host(flow):
        await step_with(flow, undo=lambda _: app.calls.append("cancel"))("book", app.calls.append, "book")
        await flow.sleep("until the arrival", timedelta(seconds=arrival - app.clock.now))
        await flow.sleep("until a past date", -1)
        try:
            await flow.wait("key", "key returned", departure - app.clock.now)
        except steps.NoSignal:
            await flow.run("remind", app.calls.append, "remind")

    call = host.send(app.engine)
    pass_sleeps(app, 2)

    assert app.calls == ["book", "remind"]
    assert state_of(app, call) == "succeeded"


@sync_and_async
@pytest.mark.parametrize(("options", "mails"), [({}, 2), ({"replay": False}, 1)])
def test_a_drain_with_replays_repeats_an_effect_outside_a_step(each_app, options, mails):
    app = each_app

    @workflow(app)
    async def remind(flow):
        app.calls.append("mail")
        await flow.run("charge", app.calls.append, "charge")
        await flow.sleep("no time", 0)  # a worker goes on at once
        await flow.sleep("one day", 86_400)

    remind.send(app.engine)

    assert in_session(app, lambda session: drain_in(app, session, **options)) == 1
    assert app.calls.count("mail") == mails
    assert app.calls.count("charge") == 1


@sync_and_async
def test_a_drain_with_replays_raises_a_stop_of_strict_replay(each_app):
    app = each_app

    @workflow(app)
    async def order(flow):
        await flow.run(f"charge {len(app.calls)}", app.calls.append, "charge")
        await flow.sleep("one day", 86_400)

    order.send(app.engine)

    with pytest.raises(qstore.Reject, match=r"'charge 1' is new .* 'charge 0'"):
        in_session(app, lambda session: drain_in(app, session))
    assert app.calls == ["charge"]


@only_sqlite
def test_the_option_must_be_a_bool(app):
    with app.sessions() as session, pytest.raises(qstore.InvalidType, match="replay"):
        app.tasks.drain(session, replay="yes")


def fetch(number: int) -> list[int] | None:
    return [number]


@wraps(fetch)
def decorated(number):
    return fetch(number)


class Client:
    def fetch(self, number: int) -> list[int] | None:
        return [number]


def closure_of(client):
    def fetch(number: int) -> list[int] | None:
        return list(client.fetch(number))

    return fetch


FUNCTIONS = {
    "function": lambda: fetch,
    "decorated": lambda: decorated,
    "method": lambda: Client().fetch,
    "partial": lambda: partial(fetch),
    "closure": lambda: closure_of(Client()),
}


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)

    def counted(*args, **kwargs):
        calls.append(name)
        return original(*args, **kwargs)

    monkeypatch.setattr(owner, name, counted)
    return calls


@only_sqlite
@pytest.mark.parametrize("kind", FUNCTIONS)
def test_a_replay_resolves_an_annotation_once_and_parses_and_hashes_no_more(app, monkeypatch, kind):
    @workflow(app)
    async def pages(flow):
        for number in range(5):
            run = step_with(flow, undo=print) if number % 2 else flow.run
            app.calls += await run(f"page {number}", FUNCTIONS[kind](), number)
        await flow.sleep("pause", 60)

    pages.send(app.engine)
    app.drain()
    resolved = count_calls(monkeypatch, parameters, "get_type_hints")
    parsed_twice = count_calls(monkeypatch, parameters.Parameters, "decode_result")
    hashed = count_calls(monkeypatch, strict, "sha256")

    pass_sleeps(app)

    assert app.calls == [0, 1, 2, 3, 4] * 2
    assert len(resolved) == 1
    assert parsed_twice == []
    assert hashed == []


@only_sqlite
def test_a_run_keeps_no_closure_of_an_earlier_step_alive(app):
    @workflow(app)
    async def pages(flow):
        client = Client()
        reference = weakref.ref(client)
        await flow.run("page", closure_of(client), 1)
        del client
        gc.collect()
        app.calls.append(reference())

    pages.send(app.engine)
    app.drain()

    assert app.calls == [None]


@only_sqlite
@pytest.mark.parametrize("has_cause", [False, True])
def test_a_retry_is_logged_with_a_traceback_only_if_an_error_has_caused_it(app, caplog, has_cause):
    @app.task()
    def ask() -> None:
        raise qstore.Retry(60) from (OSError("refused") if has_cause else None)

    ask.send(app.engine)
    app.drain()

    [record] = [record for record in caplog.records if getattr(record, "outcome", None) == "failed"]
    assert (record.exc_info is not None) == has_cause
