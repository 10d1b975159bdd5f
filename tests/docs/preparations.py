"""What the pages expect their reader to have, such as a store with messages, or an environment variable."""

import os
from collections.abc import Callable
from pathlib import Path

from qstore import Event, LocalKvRepository, LocalQueueRepository, TransportRepository
from tests.support import mysql, postgres
from tests.support.programs import run

ENVIRONMENT = """
import os
from alembic import context
from sqlalchemy import create_engine
from shop import Base

if os.path.exists("jobs.py"):
    import jobs

with create_engine("sqlite:///shop.sqlite").connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata)
    with context.begin_transaction():
        context.run_migrations()
"""

FIRST_REVISION = """
from alembic import op

revision, down_revision = "orders", None

def upgrade():
    op.execute("CREATE TABLE orders (id INTEGER NOT NULL PRIMARY KEY, confirmed BOOLEAN NOT NULL)")
"""


def alembic_history():
    """An application whose own revision has created its table, before it knows qstore."""
    assert run("-m", "alembic", "init", "migrations").returncode == 0
    Path("migrations/env.py").write_text(ENVIRONMENT, encoding="utf-8")
    Path("migrations/versions/orders.py").write_text(FIRST_REVISION, encoding="utf-8")
    Path("shop.py").write_text("import sqlalchemy.orm\nBase = sqlalchemy.orm.declarative_base()", encoding="utf-8")
    assert run("-m", "alembic", "upgrade", "head").returncode == 0


def secret_key():
    os.environ["SECRET_KEY"] = "only for this test"


def data_directory():
    with TransportRepository.open("data") as transport:
        events = (Event(kind="placed", data={"total": 10 * number}) for number in range(60))
        transport.publish_many((f"order-{number % 5}", event) for number, event in enumerate(events))
        transport.claim("worker-1", visibility=600)
    with LocalQueueRepository.open("data") as queue:
        queue.send_many({"resize": f"cat-{number}.png"} for number in range(20))
    with LocalKvRepository.open("data") as kv:
        kv.put("user:1", b'{"name": "Ada"}', ttl=3600)


def server():
    os.environ["DATABASE_URL"] = postgres.empty_database().render_as_string(hide_password=False)


def mysql_server():
    os.environ["DATABASE_URL"] = mysql.empty_database().render_as_string(hide_password=False)


PREPARATIONS: dict[str, Callable[[], None]] = {
    "README": alembic_history,
    "dashboard": secret_key,
    "middleware": server,
    "mysql": mysql_server,
    "upgrading": data_directory,
    "postgresql": server,
}
