"""`tasks.status`: the state and the fields of one call."""

import json
from datetime import timedelta

import pytest
from sqlalchemy import select, text

import qstore
from qstore.calls.stored import progress_key
from tests.calls.scene import Scene, id_of
from tests.support.application import Application
from tests.support.backends import ManualClock

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_database="sqlite")]


def test_each_state(scene):
    refs = scene.each_state()
    found = {name: scene.ask("status", ref) for name, ref in refs.items()}
    assert {name: (it.state, it.attempts, it.error, bool(it.finished_at)) for name, it in found.items()} == {
        "succeeded": ("succeeded", 1, None, True),
        "dead": ("dead", 1, "ValueError: no card", True),
        "cancelled": ("cancelled", 0, None, True),
        "expired": ("expired", 0, None, True),
        "running": ("running", 1, None, False),
        "delayed": ("queued", 1, "OSError: no route", False),
        "queued": ("queued", 0, None, False),
    }
    assert all(it.arguments == {"name": name} and it.sent_at for name, it in found.items())


def test_the_fields_of_a_call_that_succeeded_at_its_second_attempt(scene):
    ref, sent_at = scene.send(group="order-17", order_id=17), scene.now()
    scene.queue.nack(scene.take())
    scene.note(ref, "failed", error="OSError: no route")
    held = scene.take()
    scene.app.clock.advance(10)
    scene.note(ref, "succeeded", attempt=2)
    scene.queue.ack(held)
    status = scene.ask("status", qstore.Sent(scene.name, id_of(ref)))
    assert status == qstore.CallStatus(
        ref=ref,
        task="charge",
        queue=scene.name,
        group="order-17" if scene.is_ordered else None,
        arguments={"order_id": 17},
        state="succeeded",
        attempts=2,
        sent_at=sent_at,
        started_at=sent_at + timedelta(seconds=8),
        finished_at=sent_at + timedelta(seconds=10),
        error="OSError: no route",
    )
    assert (status.wait, status.duration) == (timedelta(seconds=8), timedelta(seconds=2))


def test_a_call_with_several_rows_is_shown_once(sync_scene):
    scene, Call = sync_scene, sync_scene.tasks.Call  # noqa: N806  it is a class

    def states():
        with scene.app.sessions() as session:
            mapped = list(session.scalars(select(Call.state)))
        assert mapped == [call.state for call in scene.ask("find")]
        return mapped

    ref, held = scene.send(), scene.take()
    scene.note(ref, "succeeded")
    scene.note(ref, "succeeded", attempt=2)
    scene.end(ref, "succeeded", keep=60)
    assert states() == ["running"]
    scene.queue.dead_letter(held, "why")
    assert states() == ["dead"]
    scene.queue.delete_dead_letters()
    assert states() == ["succeeded"]
    scene.app.clock.advance(61)
    assert states() == ["succeeded"]
    assert scene.ask("status", ref).attempts == 2


def test_a_cancelled_call_is_known_until_its_record_expires_also_behind_its_placeholder(sync_scene):
    scene = sync_scene
    ref = scene.send()
    scene.end(ref, "cancelled")
    assert scene.queue.rewrite(id_of(ref), {"cancelled": True})
    scene.app.clock.advance(86399)
    assert scene.state(ref) == "cancelled"
    scene.app.clock.advance(2)
    assert scene.state(ref) is None


def test_a_lease_that_has_run_out_is_queued(sync_scene):
    ref = sync_scene.send()
    sync_scene.take()
    sync_scene.app.clock.advance(3601)
    assert sync_scene.state(ref) == "queued"


def test_delete_and_purge_leave_no_trace(sync_scene):
    first, second = sync_scene.send(), sync_scene.send()
    sync_scene.note(first, "failed", error="why")
    sync_scene.queue.delete(id_of(first))
    assert (sync_scene.state(first), sync_scene.state(second)) == (None, "queued")
    sync_scene.queue.delete(id_of(second)) if sync_scene.is_ordered else sync_scene.queue.purge()
    assert sync_scene.state(second) is None


def test_progress_belongs_to_the_attempt_that_runs(scene):
    ref, held = scene.send(), scene.take()
    report = json.dumps({"attempt": 1, "done": 40, "of": 200, "note": "invoices"}).encode()
    scene.tasks.localkv(scene.app.engine).put(progress_key(ref), report)
    assert scene.ask("status", ref).progress == qstore.Progress(40, 200, "invoices") == scene.ask("find")[0].progress
    scene.queue.nack(held)
    assert scene.ask("status", ref).progress is None
    scene.take()
    assert scene.ask("status", ref).progress is None


def test_any_other_text_names_an_unknown_call(app):
    scene = Scene(app, "default")
    assert scene.send() == "default:1"
    for ref in (
        "",
        "1",
        "default",
        "default:",
        "default:01",
        "default:1\n",
        "other:1",
        "default:2",
        f"default:{2**63}",
    ):
        assert (scene.ask("status", ref), scene.ask("cancel", ref)) == (None, False)
    with pytest.raises(qstore.InvalidType, match="its `ref`"):
        scene.ask("status", 1)
    with pytest.raises(qstore.InvalidType, match="session, connection or engine"):
        app.tasks.status("default:1", app.engine)


def test_reading_takes_no_write_lock(app):
    scene = Scene(app, "default")
    ref = scene.send()
    with qstore.write_session(app.engine), app.sessions() as session:
        for bind in (app.engine, app.sessions, session):
            assert app.tasks.status(bind, ref).state == "queued"
            assert [call.ref for call in app.tasks.find(bind, since="1h")] == [ref]
            assert app.tasks.cancel_all(bind, task="other") == 0


def test_a_session_sees_its_own_calls(each_database):
    app = Scene(each_database, "default").app
    with app.sessions() as session:
        sent = app.recorder().send(session, 1)
        assert [call.arguments for call in app.tasks.find(session)] == [{"value": 1}]
        assert app.tasks.status(app.engine, sent) is None


def test_without_the_revision_the_error_names_the_command(empty_engine):
    app = Application(empty_engine, ManualClock())
    app.base.metadata.create_all(empty_engine)
    with app.engine.begin() as connection:
        connection.execute(text("DROP TABLE qstore_activity_calls"))
    for ask in (app.tasks.status, app.tasks.cancel):
        with pytest.raises(qstore.FormatError, match="upgrade"):
            ask(app.engine, "default:1")
    for search in (app.tasks.find, app.tasks.cancel_all, app.tasks.retry_all):
        with pytest.raises(qstore.FormatError, match="upgrade"):
            search(app.engine, task="charge")


def test_a_call_that_find_has_returned_can_be_passed_on(each_app):
    app, scene = each_app, Scene(each_app, "default")

    @app.task(keep_result=60)
    def double(number: int) -> int:
        return 2 * number

    double.send(app.engine, 4)
    app.drain()
    double.send(app.engine, 5)
    queued, succeeded = found = scene.ask("find")
    follower = double.options(after=found).send(app.engine, 6)

    assert (scene.ask("status", succeeded), double.result(app.engine, succeeded)) == (succeeded, 8)
    assert scene.ask("steps", succeeded) == []
    assert queued.ref in scene.ask("status", follower).waits_for
    assert (scene.ask("cancel", queued), scene.state(queued.ref)) == (True, "cancelled")
    with pytest.raises(qstore.InvalidType, match="one call that `send` or `find` has returned"):
        scene.ask("cancel", found)
