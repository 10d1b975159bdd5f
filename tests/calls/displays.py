"""What the commands and the dashboard show about a call, and fixtures on the real clock, which they use."""

import time
from typing import Any, cast

import pytest
from typer.testing import CliRunner

from qstore import cli
from tests.calls.trips import Trips
from tests.support.application import BOTH_KINDS, Application
from tests.support.dashboard_pages import browsing


@pytest.fixture
def app(empty_engine, monkeypatch):
    monkeypatch.setattr("qstore.dashboard.checkup.examine", lambda *_, **__: [])
    app = Application(empty_engine, cast("Any", time.time))  # the commands use the real time
    app.base.metadata.create_all(empty_engine)
    return app


@pytest.fixture(params=BOTH_KINDS)
def trips(app, request):
    return Trips(app, request.param)


def run(app, command, *arguments, code=0):
    line = [command, app.engine.url.render_as_string(hide_password=False), *map(str, arguments)]
    done = CliRunner().invoke(cli.app, line, env={"COLUMNS": "250"})
    assert done.exit_code == code, (done.output, done.exception)
    return " ".join(f"{done.output} {done.exception or ''}".split())


def displays(app, sent):
    """Return the texts of the call's page, of `qstore calls` and of `qstore explain`."""
    with browsing(app.engine) as visit:
        page = visit(f"call?ref={sent.ref}").text
    explained = run(app, "explain", "--queue", sent.queue, "--seq" if sent.queue == "orders" else "--id", sent.id)
    return page, run(app, "calls", sent.ref), explained
