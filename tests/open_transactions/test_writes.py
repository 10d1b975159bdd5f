"""On a server, each write stays open for longer than a lease, on calls in all states and both kinds of queue."""

import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import groupby, product

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from qstore import StoreBusy
from qstore.tasks.sending.deduplication import key_of
from tests.open_transactions.application import LEASE, QUEUES, Application, until
from tests.open_transactions.cases import cases
from tests.open_transactions.states import (
    COMMITTED,
    RESTING,
    STATES,
    WITH_UNDO,
    has_started,
    is_parked,
    signal,
    succeed_meanwhile,
)
from tests.open_transactions.writes import WRITES, Write
from tests.support.databases import empty_database

pytestmark = pytest.mark.slow


CALLS_IN_EACH_STATE = 2
IN_CI = {
    ("postgresql", "signal", "sync", "commit"),
    ("mysql", "cancel", "sync", "commit"),
}
CASES = cases(WRITES, in_ci=IN_CI, rolled_back_on_mysql=["cancel", "ack"])


@pytest.fixture
def app(database, kind, tmp_path):
    scripts = {name: state.script for name, state in STATES.items()} | {"first": succeed_meanwhile}
    with empty_database(database, tmp_path) as engine:
        app = Application(engine, scripts, is_async=kind == "async")
        for queue in QUEUES:
            app.tasks.pause(engine, f"{queue}_paused")
        yield app


@pytest.mark.parametrize(("database", "name", "kind", "ending"), CASES)
def test_an_open_transaction_holds_back_only_the_calls_that_it_has_touched(app, name, ending):
    write = WRITES[name]
    engine = app.engine
    if engine.name == "mysql":
        write = replace(write, states=set(write.states) - set(write.misses))
        if write.locks_gaps:
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        add_keys_after_those_of_other_calls(app)
    touched, firsts = [], []
    if states := (set(RESTING) - {"ready"}).intersection(write.states):
        with app.working():
            touched += prepare(app, write, states, firsts)
        for queue in QUEUES:  # a write to a whole queue would hold back the schedule of a remaining tick
            app.tasks.cancel_all(app.engine, task=f"{queue}_tick")
    touched += prepare(app, write, {"ready"}, firsts)

    with Session(engine) as session, ExitStack() as stack:
        apply(app, session, write, touched)
        worker = stack.enter_context(app.working())
        for let_go in (app.has_written.set, app.has_ended.set, session.rollback):
            stack.callback(let_go)
        live = prepare(app, write, set(write.states) - set(RESTING), firsts)
        sessions = [session]
        if app.engine.name == "mysql" and write.reads_calls:
            sessions += apply_with_new_snapshots(app, stack, write, live)
        else:
            apply(app, session, write, live)
        app.has_written.set()

        running = check_that_other_calls_go_on(app)
        untouched = [call for call in firsts if not (write.locks_groups and call.task.name == "ordered_grouped")]
        expect(app, untouched, "succeeded")
        assert worker.is_healthy

        for open_session in sessions:
            getattr(open_session, ending)()
        app.has_ended.set()
        for queue in write.queues:
            write.afterwards(app, queue)
        unchanged = Write(write.apply)
        check_ends(app, touched + live, write if ending == "commit" else unchanged)
        expect(app, firsts + running, "succeeded")
    assert [call.name for call in untouched + running if app.runs[call.name] != 1] == []
    check_effects(app, touched + live, write if ending == "commit" else unchanged)


def add_keys_after_those_of_other_calls(app):
    """If InnoDB splits a page before a row that is locked at REPEATABLE READ, the lock extends to the previous row."""
    for queue, kind in product(QUEUES, ["atomic", "bare", "hasty", "workflow"]):
        key = key_of(app.tasks.all_queues[0], f"{queue}_{kind}", f"{queue} others", has_period=False)
        app.tasks.stores.localkv(app.engine).put(key, b"0")


def prepare(app, write, states, firsts):
    """Return calls that have reached these states. The calls for which they wait are added to `firsts`."""
    calls = []
    for (name, state), queue in product(STATES.items(), write.queues):
        if name not in states or queue not in state.queues:
            continue
        options = {}
        if state.behind:
            firsts.append(app.send(queue, state.task, "first", f"before {name}", key=name))
            until("the first call starts", lambda: [call.name for call in firsts if not app.runs[call.name]])
            options = state.behind(firsts[-1])
        for number in range(CALLS_IN_EACH_STATE):
            calls.append(app.send(queue, state.task, name, f"{name} {number}", key=name, **options))
    until("calls reach their states", lambda: [c.name for c in calls if not STATES[c.state].is_reached(app, c)])
    return calls


def apply(app, session, write, calls):
    if app.engine.name == "mysql":
        calls = [call for call in calls if call.state not in write.misses]
    for queue in QUEUES:
        if of_queue := [call for call in calls if call.queue == queue]:
            write.apply(app, session, queue, of_queue)


def apply_with_new_snapshots(app, stack, write, calls):
    """Return an open session for the calls of each state. At REPEATABLE READ, an older one would not see them."""
    engine = create_engine(app.engine.url, poolclass=NullPool)

    def try_to_apply(session, calls):
        try:
            apply(app, session, write, calls)
        except StoreBusy as error:
            if "since your transaction first read" not in str(error):
                raise
            session.rollback()  # the worker has just renewed a lease
            return error
        return None

    sessions = []
    for _, in_state in groupby(calls, lambda call: call.state):
        sessions.append(stack.enter_context(Session(engine)))
        until("the write succeeds", partial(try_to_apply, sessions[-1], list(in_state)))
    return sessions


def expect(app, calls, state):
    def others():
        states = app.states()
        return {call.name: states.get(call.ref) for call in calls if states.get(call.ref) != state}

    until(f"the state is {state}", others)


def check_that_other_calls_go_on(app):
    """Unrelated calls start, time out, wake and keep their leases, and schedules tick. Returns those that still run."""

    def send(task, state, **options):
        return [app.send(queue, task, state, f"other {task} {state}", **options) for queue in QUEUES]

    running = send("atomic", "running")
    until("other calls start", lambda: [call.name for call in running if not app.runs[call.name]])
    leases_end = time.monotonic() + LEASE

    late, waiting = send("hasty", "running"), send("workflow", "waiting")
    others = send("workflow", "sleeping") + send("atomic", "failing") + send("limited", "ready", key="limited")
    others.append(app.send("plain", "atomic", "ready", "other dependent", after=[call.ref for call in waiting]))
    until("other calls park", lambda: [call.name for call in waiting if not is_parked(app, call)])
    for call in waiting:
        signal(app, call)
    expect(app, late, "dead")
    expect(app, waiting + others, "succeeded")

    time.sleep(max(0, leases_end - time.monotonic()))
    ticks = app.ticks.copy()
    # The claims of these calls would also take each call whose lease has expired.
    expect(app, send("bare", "ready"), "succeeded")
    until("schedules tick", lambda: [queue for queue in QUEUES if app.ticks[queue] == ticks[queue]])
    assert [app.runs[call.name] for call in running] == [1, 1], "an unrelated call has lost its lease"
    return running


def end_of(call, write):
    ends = {"cancelled": {*write.cancels, *write.supersedes, *write.deletes}, None: write.acks, "dead": write.kills}
    return next((end for end, states in ends.items() if call.state in states), "succeeded")


def check_ends(app, calls, write):
    for call in calls:
        comes_back = end_of(call, write) == "succeeded" or call.state in write.supersedes
        if (free := STATES[call.state].free) and comes_back and call.state not in write.frees:
            free(app, call)
    for end in {end_of(call, write) for call in calls}:
        expect(app, [call for call in calls if end_of(call, write) == end], end)
    until("new calls take effect", lambda: expected_effects(calls, write) - app.committed_effects())


def expected_effects(calls, write):
    effects = Counter()
    for call in calls:
        if STATES[call.state].task != "bare":
            has_effect = end_of(call, write) == "succeeded" or call.state in COMMITTED
            effects[call.name, "new" if call.state in write.replaces else "old"] += has_effect
            effects[call.name, "new"] += call.state in write.adds
        is_undone = call.state == "undone" or (call.state in WITH_UNDO and call.state in write.cancels)
        effects[call.name, "undone"] += is_undone
    return +effects


def check_effects(app, calls, write):
    names = {call.name for call in calls}
    effects = {effect: count for effect, count in app.committed_effects().items() if effect[0] in names}
    assert effects == dict(expected_effects(calls, write))
    ended = Counter(c.name for c in calls if write.ends_leases and STATES[c.state].is_reached is has_started)
    most = {call.name: runs + ended[call.name] for call in calls if (runs := STATES[call.state].runs)}
    assert [name for name, runs in most.items() if app.runs[name] > runs] == [], "calls have run again"
