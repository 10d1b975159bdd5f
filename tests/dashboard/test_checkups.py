"""When the dashboard runs `doctor` again."""

from contextlib import closing

import pytest
from sqlalchemy import MetaData, create_engine
from werkzeug.test import Client

import qstore
from qstore import dashboard
from tests.support.conditions import wait_until
from tests.support.situations import disposed


@pytest.mark.slow
def test_an_action_refreshes_the_findings(tmp_path):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["accounts"], clock=lambda: 1_000_000_000)

    @tasks.task(queue="accounts", group="customer")
    def book(customer: str) -> None: ...

    with disposed(create_engine(f"sqlite:///{tmp_path}/shop.sqlite")) as engine:
        metadata.create_all(engine)
        book.send(engine, "ada")
        tasks.stores.transport(engine, name="accounts").pause()
        with closing(dashboard.wsgi(engine, authorize=lambda _: "write")) as app:
            client = Client(app)
            wait_until(lambda: "checked the stores" in client.get("/").text)
            resumed = client.post("/act?action=resume&queue=accounts", headers={"Origin": "http://localhost"})
            assert resumed.status_code == 303
            assert "All is well" not in client.get("/").text
            wait_until(lambda: "No worker has been seen" in client.get("/").text)
