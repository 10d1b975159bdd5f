"""The stores in Flask applications with several databases."""

from pathlib import Path

import pytest
from sqlalchemy import create_engine, inspect

from qstore import Naming, migrate
from tests.support.programs import run

pytestmark = pytest.mark.slow


APPLICATION = """
import qstore
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

db = SQLAlchemy()

class User(db.Model):
    id = db.Column(db.Integer, primary_key=True)

class Visit(db.Model):
    __bind_key__ = "visits"
    id = db.Column(db.Integer, primary_key=True)

stores = qstore.mount({base}, stores="localqueue")
mails = stores.localqueue(db.session)

app = Flask(__name__, instance_path="{directory}")
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///main.sqlite"
app.config["SQLALCHEMY_BINDS"] = {{"visits": "sqlite:///visits.sqlite"}}
db.init_app(app)
Migrate(app, db)
"""

USE = """
from app import User, Visit, app, db, mails

with app.app_context():
    db.session.add_all([User(), Visit()])
    mails.send("welcome")
    db.session.commit()
    [message] = mails.receive()
    mails.ack(message)
    db.session.commit()
    db.session.remove()
    for engine in db.engines.values():
        engine.dispose()
"""


@pytest.mark.parametrize(("base", "database"), [("db.Model", "main"), ('db.metadatas["visits"]', "visits")])
def test_a_store_is_in_the_database_of_the_metadata_that_it_is_mounted_on(
    base: str, database: str, tmp_path: Path
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION.format(base=base, directory=tmp_path))
    for command in ("init --multidb", "migrate", "upgrade", "check"):
        done = run("-m", "flask", "db", *command.split(), cwd=tmp_path, warnings_as="default")
        assert done.returncode == 0, done.stderr
    done = run("-c", USE, cwd=tmp_path, warnings_as="default")
    assert done.returncode == 0, done.stderr
    for name in ("main", "visits"):
        engine = create_engine(f"sqlite:///{tmp_path / name}.sqlite")
        assert inspect(engine).has_table("qstore_localqueue_messages") is (name == database)
        if name == database:
            assert migrate.check(engine, naming=Naming("qstore_"), stores=["localqueue"]) == ()
        engine.dispose()


QUERIES = """
import qstore
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import select

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
app.config["SQLALCHEMY_BINDS"] = {"shop": "sqlite://"}
db = SQLAlchemy(app)

class ShopModel(db.Model):
    __abstract__ = True
    __bind_key__ = "shop"

tasks = qstore.Tasks(ShopModel)

@tasks.task
def confirm(): ...

with app.app_context():
    db.create_all()
    confirm.send(db.session)
    confirm.schedule(db.session, "daily", cron="@daily")
    for model in (tasks.Call, tasks.Schedule):
        print(db.session.scalars(select(model), bind_arguments={"bind": db.engines["shop"]}).one().task)
    db.session.remove()
    for engine in db.engines.values():
        engine.dispose()
"""


def test_queries_of_calls_and_schedules_reach_the_database_of_a_bind_key_with_bind_arguments(tmp_path: Path) -> None:
    done = run("-c", QUERIES, cwd=tmp_path, warnings_as="default")
    assert done.stdout.split() == ["confirm", "confirm"], done.stderr
