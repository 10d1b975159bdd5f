"""What the pages expect their reader to have, such as a store with messages, or an environment variable."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from sqlalchemy import MetaData, create_engine, make_url

from qstore import Event, LocalKvRepository, LocalQueueRepository, TransportRepository, mount
from tests import postgres
from tests.programs import run

ENVIRONMENT = """
from alembic import context
from sqlalchemy import create_engine
from {module} import Base

with create_engine("sqlite:///shop.sqlite").connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata)
    with context.begin_transaction():
        context.run_migrations()
"""


def alembic_directory(module):
    assert run("-m", "alembic", "init", "migrations").returncode == 0
    Path("migrations/env.py").write_text(ENVIRONMENT.format(module=module), encoding="utf-8")


def application_with_users():
    os.environ["SECRET_KEY"] = "only for this test"
    metadata, engine = MetaData(), create_engine("sqlite:///shop.sqlite")
    mount(metadata, queues=["mails"])
    with engine.begin() as connection:
        metadata.create_all(connection)
        connection.exec_driver_sql("CREATE TABLE users (id, role)")
        connection.exec_driver_sql("INSERT INTO users VALUES (1, 'admin'), (2, 'support'), (3, 'customer')")
    engine.dispose()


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
    url = postgres.empty_database().render_as_string(hide_password=False)
    os.environ["DATABASE_URL"] = os.environ["PGBOUNCER_URL"] = url  # PgBouncer has tests of its own
    read_only = make_url(url).update_query_dict({"options": "-cdefault_transaction_read_only=on"})
    os.environ["REPLICA_URL"] = read_only.render_as_string(hide_password=False)


PREPARATIONS: dict[str, Callable[[], None]] = {
    "README": partial(alembic_directory, "shop"),
    "alembic": partial(alembic_directory, "models"),
    **dict.fromkeys(("dashboard", "open-the-dashboard"), application_with_users),
    **dict.fromkeys(
        ("convert-a-localkv", "notebooks", "operations", "upgrade", "upgrade-from-02f065f"), data_directory
    ),
    **dict.fromkeys(("postgresql", "tenants", "use-postgresql"), server),
}
