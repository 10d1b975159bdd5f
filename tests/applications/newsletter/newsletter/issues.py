"""Issues of the newsletter. A task sends them: `flask --app newsletter send-issues`."""

import click
import qstore
from flask import Blueprint, current_app, request
from flask.cli import with_appcontext
from flask.typing import ResponseReturnValue
from sqlalchemy import select

from newsletter.models import Subscriber, db, tasks

blueprint = Blueprint("issues", __name__, url_prefix="/issues")


@tasks.task(max_attempts=5)
def send_issue(subscriber_id: int, subject: str) -> None:
    """Send an issue to a reader, unless the reader has unsubscribed in the meantime."""
    subscriber = db.session.get(Subscriber, subscriber_id)
    if subscriber is not None:
        click.echo(f"{subject} for {subscriber.email}")


@blueprint.post("")
def publish() -> ResponseReturnValue:
    """Send an issue to all subscribers."""
    subject = request.get_json()["subject"]
    readers = db.session.scalars(select(Subscriber.id).order_by(Subscriber.id))
    send_issue.send_many(db.session, [{"subscriber_id": each, "subject": subject} for each in readers])
    db.session.commit()
    return "", 202


def create_worker() -> qstore.Worker:
    """Create the worker. This needs an application context."""
    app_context = current_app.app_context
    return tasks.worker(db.session, around=lambda message: app_context())


@click.command()
@with_appcontext
def send_issues() -> None:
    """Send issues until Ctrl-C."""
    create_worker().run()
