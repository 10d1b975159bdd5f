"""The application factory, and the worker for `qstore work`."""

from collections.abc import Mapping
from pathlib import Path

from flask import Flask

import qstore

from . import jobs
from .models import Invoice, db, tasks
from .services import Service


def create_app(config: Mapping[str, str] | None = None) -> Flask:
    app = Flask(__name__)
    app.config.from_prefixed_env()
    app.config.update(config or {})
    app.extensions["service"] = Service(Path(app.config["SERVICE_DIRECTORY"]))
    db.init_app(app)

    @app.post("/invoices/<number>")
    def post_invoice(number: str) -> str:
        Invoice(number=number).save()
        jobs.render_invoice.send(db.session, number)  # where `.delay()` stood
        return "accepted"

    return app


def create_worker() -> qstore.Worker:
    app = create_app()
    with app.app_context():
        worker: qstore.Worker = tasks.worker(db.session, around=lambda message: app.app_context())
    return worker
