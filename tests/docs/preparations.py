"""What the pages expect their reader to have, such as a store with messages, or an environment variable."""

import os
from collections.abc import Callable

from qstore import Event, LocalKvRepository, LocalQueueRepository, TransportRepository
from tests.support import mysql, postgres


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
    "dashboard": secret_key,
    "middleware": server,
    "mysql": mysql_server,
    "upgrading": data_directory,
    "postgresql": server,
}
