"""`cancel_all` and `retry_all`."""

import asyncio

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import qstore
from qstore.calls import batches
from qstore.calls.filter import CallFilter
from qstore.calls.selection import Action
from tests.calls.scene import Scene
from tests.support.application import no_statements, only_sqlite

pytestmark = [
    pytest.mark.exhaustive_if(each_database="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
    pytest.mark.slow,
]


def test_cancel_all_counts_the_calls_that_it_has_cancelled(scene, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 3)
    refs, other = scene.each_state(), scene.send("refund")
    assert scene.calls.matching(Action("cancel"), CallFilter(task="charge")).count == 4
    assert scene.ask("cancel_all", task="charge") == 4
    kept = {name: scene.state(ref) for name, ref in refs.items() if scene.state(ref) != "cancelled"}
    assert (kept, scene.state(other)) == ({"succeeded": "succeeded", "expired": "expired"}, "queued")
    assert scene.ask("cancel_all", task="charge") == 0
    assert [scene.ask("cancel", other), scene.ask("cancel", other)] == [True, False]


def test_retry_all_changes_only_delayed_and_dead_calls(scene):
    refs = scene.each_state()
    before = {name: scene.ask("status", ref) for name, ref in refs.items()}
    assert scene.calls.matching(Action("retry"), CallFilter(task="charge")).count == 2
    assert scene.ask("retry_all", task="charge") == 2
    after = {name: scene.ask("status", ref) for name, ref in refs.items()}
    assert [name for name in refs if before[name] != after[name]] == ["dead"]
    assert (after["dead"].state, after["dead"].sent_at) == ("queued", before["dead"].sent_at)
    assert scene.queue.count_ready() == 3
    assert scene.ask("retry_all", task="charge") == 0


def test_only_a_retry_by_ref_starts_a_call_that_is_planned_for_later(each_app):
    app, scene = each_app, Scene(each_app, "default")
    planned = app.recorder().options(delay=3600).send(app.engine)

    assert scene.calls.matching(Action("retry"), CallFilter(task="record")).count == 0
    assert scene.ask("retry_all", task="record") == 0
    assert scene.ask("retry_all", state="queued") == 0
    assert scene.queue.count_ready() == 0
    assert scene.ask("retry", planned)
    assert scene.queue.count_ready() == 1


def test_actions_by_ref_leave_other_messages_alone(sync_scene):
    scene, no_call = sync_scene, sync_scene.store('{"cancelled":true}')
    scene.queue.dead_letter(scene.take(), "no kind")
    refs = scene.each_state()
    assert scene.calls.apply_to_refs(Action("retry"), [no_call, refs["dead"], refs["running"], "nothing"]).changed == 1
    assert scene.calls.cancel([no_call, refs["dead"], refs["dead"], refs["expired"]]) == 1
    assert scene.app.reasons(scene.name) == ["no kind"]


@no_statements
@pytest.mark.parametrize("action", ["cancel_all", "retry_all"])
@pytest.mark.parametrize("conditions", [{}, {"task": None}, {"arguments": {}}])
def test_an_action_needs_a_condition(app, action, conditions):
    with pytest.raises(qstore.InvalidInput, match="at least one"):
        getattr(app.tasks, action)(app.engine, **conditions)


def test_with_an_engine_others_write_between_the_batches(sync_scene, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 2)
    scene, seen, later = sync_scene, [], []
    first, *_ = [scene.send() for _ in range(5)]

    def write(passed, total):
        seen.append((passed, total, len(scene.refs(state="cancelled"))))
        later.append(scene.send())
        if len(seen) == 1:
            scene.take()

    assert scene.calls.apply_to_matches(Action("cancel"), CallFilter(state="queued"), write).changed == 4
    assert seen == [(1, 5, 1), (3, 5, 3), (5, 5, 4)]
    assert [scene.state(ref) for ref in (first, *later)] == ["running", "queued", "queued", "queued"]


def test_with_a_session_the_caller_commits(scene):
    refs = scene.each_state()

    def act():
        with scene.app.sessions() as session:
            return scene.tasks.retry_all(session, state="dead"), scene.tasks.cancel_all(session, state="queued")

    async def act_async():
        async with scene.app.async_engine() as engine, AsyncSession(engine) as session:
            retried = await scene.tasks.retry_all(session, state="dead")
            return retried, await scene.tasks.cancel_all(session, state="queued")

    assert (asyncio.run(act_async()) if scene.app.is_async else act()) == (1, 3)
    assert (scene.state(refs["dead"]), scene.state(refs["queued"])) == ("dead", "queued")


def test_cancel_all_frees_unique_keys(each_database):
    scene = Scene(each_database, "default")
    once = scene.app.recorder().options(unique="key")
    once.send(scene.app.engine)
    assert scene.ask("cancel_all", task="record") == 1
    assert once.send(scene.app.engine).is_new


def test_the_json_of_a_result(each_database):
    scene = Scene(each_database, "default")

    @scene.app.task(keep_result=60)
    def total() -> dict[str, int]:
        return {"sum": 3}

    sent = total.send(scene.app.engine)
    assert scene.calls.result_json(sent.ref) is None
    scene.app.drain()
    assert scene.calls.result_json(sent.ref) == b'{"sum":3}'
    scene.app.clock.advance(61)
    assert scene.calls.result_json(sent.ref) is None


@only_sqlite
def test_asking_does_not_make_a_later_write_of_the_session_fail(app):
    scene = Scene(app, "default")
    with app.engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    ref = scene.send()
    with app.sessions() as session:
        assert app.tasks.status(session, ref) in app.tasks.find(session)
        scene.send()
        assert app.tasks.cancel(session, ref)
