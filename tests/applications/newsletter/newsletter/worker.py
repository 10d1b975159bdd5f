"""Sends the mails: `flask --app newsletter send-mails`."""

import click
import qstore
from flask import current_app
from flask.cli import with_appcontext
from sqlalchemy.orm import Session

from newsletter.models import Subscriber, db, stores


def send_mail(session: Session, message: qstore.ReceivedMessage) -> None:
    """Send a welcome mail, and then note that it was sent."""
    click.echo(f"Welcome, {message.payload['to']}!")
    subscriber = db.session.get(Subscriber, message.payload["welcome"])
    if subscriber is not None:
        subscriber.welcomed = True
        db.session.commit()  # it takes effect together with the ack


def create_worker() -> qstore.Worker:
    """Create the worker. This needs an application context."""
    app_context = current_app.app_context
    mails = stores.localqueue(db.engine)
    return qstore.Worker(
        mails,
        send_mail,
        session=db.session,
        around=lambda message: app_context(),
    )


@click.command()
@with_appcontext
def send_mails() -> None:
    """Send mails until Ctrl-C."""
    create_worker().run()
