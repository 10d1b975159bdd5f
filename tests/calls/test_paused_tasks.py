"""A paused task in the commands, the views and transfers."""

import json
import time

import pytest
from sqlalchemy import create_engine, text

import qstore
from qstore.activity import Presence
from tests.support.application import Application
from tests.support.cli_runner import run
from tests.support.command import refused

pytestmark = pytest.mark.slow


@pytest.fixture
def url(app):
    app.clock.advance(time.time() + 600 - app.clock())  # the commands have the real time, which must not be ahead
    return app.engine.url.render_as_string(hide_password=False)


@pytest.fixture
def record(app):
    return app.recorder(name="send mail")


def test_the_commands_pause_show_and_resume_a_task(app, url, record):
    parked = record.send(app.engine, 1)
    assert "task send mail: paused since" in run("pause", url, "--task", "send mail", "--reason", "it hangs")
    run("pause", url, "--task", "send mail")
    app.drain()
    ready = record.send(app.engine, 2)
    assert app.calls == []

    for command in ("stats", "workers", "doctor"):
        shown = " ".join(run(command, url, code=int(command == "doctor")).split())
        assert shown.count("(it hangs)") == 1, command
        assert "--task 'send mail'" in shown
    for call in (parked, ready):
        assert "The task 'send mail' is paused since" in " ".join(run("explain", url, call.ref).split())
    stats = {row["queue"]: row for row in json.loads(run("stats", url, "--json"))}
    assert stats["default"]["pause"] is None
    assert [pause["task"] for pause in stats["default"]["paused_tasks"]] == ["send mail"]

    assert "--task 'send mail'" in run("resume", url, "--all")
    assert "--task 'send mail'" in run("resume", url, "--task", "mail")
    assert json.loads(run("resume", url, "--task", "send mail", "--json"))["resumed"] is True
    app.drain()
    assert app.calls == [1, 2]


def test_the_command_refuses_a_mistyped_name_and_a_queue(app, url, tmp_path):
    app.tasks.call_stores(app.engine).activity.note_worker(Presence("worker", ["default"], 1, "", ["send mail"]))
    assert "Did you mean 'send mail'?" in refused("pause", url, "--task", "send mial", cwd=tmp_path)
    assert "in all queues" in refused("pause", url, "--task", "send mail", "--queue", "default", cwd=tmp_path)


def test_the_views_keep_paused_tasks_and_paused_queues_apart(app, url, record):
    app.tasks.pause(app.engine, record, "it hangs")
    app.queue("reports").pause()
    with qstore.open_view(url) as view:
        assert [pause["queue"] for pause in view.activity.pauses()] == ["reports"]
        [pause] = view.activity.paused_tasks()
        assert pause["task"] == "send mail"
        assert pause["paused_at"].tzinfo is not None
        with view.engine.connect() as connection:
            rows = connection.execute(text("SELECT task, reason FROM qstore_paused_tasks_view")).all()
            assert rows == [("send mail", "it hangs")]
            assert connection.scalars(text("SELECT queue FROM qstore_pauses_view")).all() == ["reports"]


@pytest.mark.parametrize("queue", [None, "reports"])
@pytest.mark.parametrize("way", ["copy", "export"])
def test_a_pause_moves_with_the_stores_or_with_one_queue(app, url, record, tmp_path, way, queue):
    app.tasks.pause(app.engine, record, "it hangs")
    record.options(queue="reports").send(app.engine, "parked")
    app.drain()
    target = create_engine(f"sqlite:///{tmp_path}/target.db")
    moved = Application(target, app.clock)
    moved.base.metadata.create_all(target)
    moved_record = moved.recorder(name="send mail")
    options = [] if queue is None else ["--queue", queue]
    if way == "copy":
        run("copy", url, target.url, *options)
    else:
        run("export", url, tmp_path / "all.jsonl")
        run("import", tmp_path / "all.jsonl", target.url, *options)
    moved_record.options(queue="reports").send(target, "new")
    moved.drain()
    assert moved.calls == []
    assert moved.tasks.resume(target, moved_record)
    moved.drain()
    assert moved.calls == ["parked", "new"]
    target.dispose()
