"""Everything that shows the state of a message agrees, for each way in which a row can be stored."""

import time
from typing import NamedTuple

import pytest
from sqlalchemy import select, text

from qstore import open_view
from qstore.calls.selection import Action, Seen
from qstore.queues.internals import internals
from tests.calls.scene import Scene, id_of

pytestmark = pytest.mark.slow


HOUR = 3600


class Case(NamedTuple):
    """What happens to a new message, and its state and number of attempts afterwards."""

    steps: str
    state: str
    attempts: int


OF_BOTH = [
    Case("", "ready", 0),
    Case("take", "in flight", 1),
    Case("take, wait", "ready", 1),
    Case("take, wait, take", "in flight", 2),
    Case("take, nack", "ready", 1),
    Case("take, nack with a delay", "delayed", 1),
    Case("take, nack with a delay, wait", "ready", 1),
    Case("take, nack with a delay, wait, take", "in flight", 2),
    Case("take, give back with a delay", "delayed", 0),
    Case("take, wait, take, give back with a delay", "delayed", 1),
]
CASES = {
    "default": [*OF_BOTH, Case("hide", "delayed", 0), Case("hide with a receipt", "in flight", 0)],
    "orders": [*OF_BOTH, Case("lock without an expiry", "stuck", 1), Case("park without an expiry", "stuck", 0)],
}


def put_into_state(scene: Scene, steps: str) -> str:
    """Send a call, and run the steps. They end at the present, because the SQL views on SQLite use the real time."""
    queue, clock = scene.queue, scene.app.clock
    clock.advance(time.time() - clock() - 2 * HOUR * steps.count("wait") - 1)
    ref, hidden_until = scene.send(), int(time.time() + HOUR) * 1000
    of_other_programs = {
        "hide": {"visible_at": hidden_until},
        "hide with a receipt": {"visible_at": hidden_until, "receipt_handle": "other"},
        "lock without an expiry": {"locked_by": "other"},
        "park without an expiry": {"locked_by": "__parked__"},
    }
    for step in filter(None, steps.split(", ")):
        match step:
            case "take":
                taken = queue.claim("worker", HOUR) if scene.is_ordered else queue.receive(visibility_timeout=HOUR)[0]
                held = taken if scene.is_ordered else taken.receipt_handle
            case "wait":
                clock.advance(2 * HOUR)
            case "nack":
                queue.nack(held)
            case "nack with a delay":
                queue.nack(held, delay=HOUR)
            case "give back with a delay":
                queue.give_back(taken, HOUR)
            case _:
                table = scene.tasks.stores.queue(scene.name).Message.__table__
                with scene.app.engine.begin() as connection:
                    connection.execute(table.update().values(of_other_programs[step]))
    return ref


@pytest.mark.exhaustive_if(each_database="sqlite", name="orders")
@pytest.mark.exhaustive_if(each_database="postgresql", name="default")
@pytest.mark.parametrize(
    ("name", "case"),
    [pytest.param(name, case, id=f"{name}: {case.steps or 'new'}") for name in CASES for case in CASES[name]],
)
def test_all_readers_agree_about_a_message(each_database, name, case):
    scene, engine = Scene(each_database, name), each_database.engine
    ref = put_into_state(scene, case.steps)
    id, state = id_of(ref), case.state
    is_in_flight, is_backlog = state == "in flight", state in ("ready", "stuck")
    as_call = "running" if is_in_flight else "queued", case.attempts

    [peeked] = scene.queue.peek()
    assert (peeked.is_in_flight, peeked.attempts) == (is_in_flight, case.attempts)
    assert scene.queue.count_ready() == is_backlog

    status = scene.ask("status", ref)
    assert (status.state, status.attempts) == as_call
    assert scene.calls.named(Action("retry"), [f"{scene.queue.name}:{id}"]).count == (state == "delayed")
    with scene.app.sessions() as session:
        assert session.execute(select(scene.tasks.Call.state, scene.tasks.Call.attempts)).all() == [as_call]

    with open_view(engine.url.render_as_string(hide_password=False)) as view:
        shown = view.browse.message(name, id)
        assert shown is not None
        assert (shown["state"], shown["attempt"]) == (state, case.attempts)
        assert [each["id"] for each in view.browse.messages(name, state=state).rows] == [id]
        [counts] = view.browse.counts(name)
        numbers = counts.backlog.value, counts.in_flight.value, counts.delayed.value
        assert numbers == (is_backlog, is_in_flight, state == "delayed")
        assert [each.states for each in view.summary() if each.name == name] == [{state: 1}]
        assert view.explain(id=id, queue=name).state == state
        with view.engines[name].connect() as connection:
            sql_view = "qstore_messages_view" if scene.is_ordered else "qstore_queue_view"
            assert connection.scalars(text(f"SELECT state FROM {sql_view}")).all() == [state]
            assert connection.execute(text("SELECT state, attempts FROM qstore_calls_view")).all() == [as_call]

    # The dashboard changes a message only if it still has the state that the page has shown.
    assert internals(scene.queue).release_if(id, ("another state", 0)) == (state, case.attempts)
    [message] = scene.queue.peek([id])
    assert Seen(message.is_in_flight, message.attempts) == Seen(state == "in flight", case.attempts)
    assert scene.queue.make_due([id]) == (state == "delayed")
