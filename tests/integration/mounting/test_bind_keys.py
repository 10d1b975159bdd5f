"""With Flask-SQLAlchemy, the queries of calls and schedules read the database of their tasks."""

import pytest
from sqlalchemy import select
from sqlalchemy.orm import aliased

import qstore
from tests.support.databases import empty_database
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL])
def test_calls_and_schedules_come_from_the_database_of_the_bind_key(database, tmp_path):
    flask = pytest.importorskip("flask", reason="the extra test-all contains it")
    db = pytest.importorskip("flask_sqlalchemy", reason="the extra test-all contains it").SQLAlchemy()
    tasks = qstore.Tasks(type("Billing", (db.Model,), {"__abstract__": True, "__bind_key__": "billing"}))

    @tasks.task(name="send_invoice")
    def send_invoice(order_id: int) -> None: ...

    with empty_database(database, tmp_path / "billing.sqlite") as engine:
        options = {"schema_translate_map": {None: "public" if database == "postgresql" else None}}
        app = flask.Flask(__name__)
        app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/main.sqlite"
        app.config["SQLALCHEMY_BINDS"] = {"billing": {"url": engine.url, "execution_options": options}}
        db.init_app(app)
        with app.app_context():
            db.create_all()
            send_invoice.send(db.session, 17)
            send_invoice.schedule(db.session, "monthly", every=3600, arguments={"order_id": 17})
            for model in (tasks.Call, aliased(tasks.Call), tasks.Schedule):
                query = select(model).where(model.arguments["order_id"] == 17)
                assert db.session.scalars(query).one().task == "send_invoice"
            db.session.close()
            for own_engine in db.engines.values():
                own_engine.dispose()
