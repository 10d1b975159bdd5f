import pytest
from flask.testing import FlaskClient
from newsletter import issues
from newsletter.models import db, tasks
from newsletter.worker import create_worker

from test_subscribers import subscribe

pytestmark = pytest.mark.slow


def test_new_subscriber_gets_one_welcome_mail(client: FlaskClient, capsys: pytest.CaptureFixture) -> None:
    subscribe(client)
    client.post("/subscribers", json={"email": "ada@example.com"})  # refused: the address has subscribed
    worker = create_worker()
    assert worker.drain() == 1
    assert capsys.readouterr().out == "Welcome, ada@example.com!\n"
    assert worker.drain() == 0


def test_issue_reaches_those_who_still_subscribe(client: FlaskClient, capsys: pytest.CaptureFixture) -> None:
    subscribe(client)
    grace = subscribe(client, "grace@example.com")
    assert client.post("/issues", json={"subject": "May"}).status_code == 202
    client.delete(f"/subscribers/{grace}")
    assert issues.create_worker().drain() == 2
    assert capsys.readouterr().out == "May for ada@example.com\n"


def test_task_runs_in_the_session_of_the_test(client: FlaskClient, capsys: pytest.CaptureFixture) -> None:
    issues.send_issue.send(db.session, subscribe(client), "June")
    assert tasks.drain(db.session) == 1
    assert capsys.readouterr().out == "June for ada@example.com\n"
