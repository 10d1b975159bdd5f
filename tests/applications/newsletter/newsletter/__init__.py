"""A newsletter, built with Flask-SQLAlchemy and Flask-Migrate. Run it with `flask --app newsletter run`."""

import os

from flask import Flask
from flask_migrate import Migrate

from newsletter import views, worker
from newsletter.models import db, tasks

migrate = Migrate()


def create_app() -> Flask:
    """Create the application."""
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("DATABASE_URL", "sqlite:///newsletter.sqlite")
    db.init_app(app)
    migrate.init_app(app, db)
    app.register_blueprint(views.blueprint)
    app.cli.add_command(worker.send_mails)
    if tasks is not None:
        from newsletter import issues

        app.register_blueprint(issues.blueprint)
        app.cli.add_command(issues.send_issues)
    return app
