"""The buttons that pause and resume a task."""

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support.dashboard_pages import browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

NAME = "send <mail> & more"


@pytest.fixture
def tasks(empty_engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task(name=NAME, max_attempts=1)
    def fail() -> None:
        raise ConnectionError("refused")

    metadata.create_all(empty_engine)
    fail.send(empty_engine)
    tasks.worker(sessionmaker(empty_engine)).drain()
    return tasks


@pytest.mark.parametrize("address", ["tasks", "failures", "failures?kind=send+<mail>+%26+more"])
def test_a_task_is_paused_and_resumed_from_a_page(tasks, empty_engine, address):
    with browsing(empty_engine) as visit:
        [pause] = visit(address).forms
        page = visit(pause, "POST")
        assert "Paused the task." in page.text
        assert "until you resume it" in page.text
        call = tasks[NAME].send(empty_engine)
        tasks.worker(sessionmaker(empty_engine)).drain()
        assert tasks.status(empty_engine, call).waits_for is not None

        page = visit(page.forms[0], "POST")
        assert "Resumed the task." in page.text
        assert "until you resume it" not in page.text
        assert tasks.status(empty_engine, call).waits_for is None


def test_a_reader_sees_the_pause_and_no_button(tasks, empty_engine):
    tasks.pause(empty_engine, NAME, "it hangs")
    with browsing(empty_engine, "read") as visit:
        for address in ("tasks", "failures", "task?name=send+<mail>+%26+more"):
            page = visit(address)
            assert "it hangs" in page.text
            assert page.forms == []
