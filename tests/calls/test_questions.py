"""A command changes only the calls that its question has counted."""

import json
import time
from functools import partial

import pytest

import qstore
from tests.calls.commands import command
from tests.support.application import BOTH_KINDS
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


def dead_calls(app, queue):
    """Return a function that sends a call, and lets it die."""

    @app.task(queue=queue)
    def charge() -> None:
        raise qstore.Reject("declined")

    def send():
        call = charge.send(app.engine)
        app.drain()
        return call

    app.clock.advance(time.time() - app.clock() - 600)  # the commands use the real time
    return send


@mysql_in_ci("app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize(
    ("line", "module", "key", "state"),
    [
        ("cancel --state dead", "call_actions", "cancelled", "cancelled"),
        ("retry --state dead", "call_actions", "retried", "queued"),
        ("dead-letters --delete", "dead_letter_changes", "count", "cancelled"),
    ],
)
def test_a_call_that_dies_during_the_question_stays(app, monkeypatch, queue, line, module, key, state):
    send = dead_calls(app, queue)
    calls = [send(), send()]

    def answer_late(*_):
        app.clock.advance(1200)
        app.tasks.retry(app.engine, calls[0])
        calls.append(send())

    monkeypatch.setattr(f"qstore.cli.{module}.confirm", answer_late)
    record = json.loads(command(app, f"{line} --queue {queue} --json").stdout)

    assert record[key] == 1
    assert record["skipped"] == 1
    assert [status.state for status in map(partial(app.tasks.status, app.engine), calls)] == ["dead", state, "dead"]


def test_purge_leaves_a_call_that_is_sent_during_the_question(app, monkeypatch):
    record = app.recorder()
    record.send(app.engine, "counted")
    monkeypatch.setattr("qstore.cli.messages.confirm", lambda *_: record.send(app.engine, "later"))
    assert command(app, "purge --queue default").stdout == "1 removed\n"
    app.drain()
    assert app.calls == ["later"]


def test_a_question_names_the_task_and_the_arguments_of_the_affected_calls(app):
    record = app.recorder()
    waiting = record.options(after=dead_calls(app, "reports")()).send(app.engine, "ada")
    app.drain()
    asked = command(app, "cancel --state dead", answer="n\n", code=1).stderr
    assert f"{waiting.ref} is {record.name} " in asked
    assert '"ada"' in asked
    assert '"ada"' not in command(app, "cancel --state dead --yes").stderr
