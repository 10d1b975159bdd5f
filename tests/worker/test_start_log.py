"""The first line of a worker's log names its database."""

import logging

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support import postgres


def start_line(url, caplog):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["default", "mails"])
    engine = create_engine(url)
    metadata.create_all(engine)
    worker = tasks.worker(sessionmaker(engine), handle_signals=False)

    @tasks.task
    def stop() -> None:
        worker.stop()

    stop.send(engine)
    with caplog.at_level(logging.INFO, "qstore.worker"):
        worker.run()
    engine.dispose()
    return caplog.messages[0]


def test_a_file_is_named_by_its_absolute_path(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    line = start_line("sqlite:///shop.sqlite", caplog)
    assert line.startswith("started worker ")
    assert line.endswith(f", on {tmp_path / 'shop.sqlite'}")


@pytest.mark.slow
@pytest.mark.postgresql
def test_a_server_is_named_without_the_password(caplog):
    url = postgres.empty_database()
    line = start_line(url.set(password="secret"), caplog)
    postgres.drop(url)
    assert url.database in line
    assert "secret" not in line
