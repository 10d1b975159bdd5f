"""Texts of users stay text in the log of a worker."""

import logging
from pathlib import Path

import pytest

from qstore import Event, Lease, Reject, TransportRepository, Worker
from qstore.worker.logs import log

TEXT = "Ada\nERROR another line \x1b[31m"


@pytest.mark.parametrize("kind", [ValueError, Reject])
def test_a_failure_is_one_line(kind: type[Exception], tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def handle(lease: Lease[Event]) -> None:
        raise kind(lease.group_id)

    with TransportRepository.open(tmp_path) as transport:
        transport.publish(TEXT, Event(kind="placed"))
        Worker(transport, handle, max_attempts=1).drain()
    [record] = caplog.records
    assert record.getMessage().endswith(r"Ada\nERROR another line \x1b[31m")
    formatted = logging.Formatter().format(record)
    assert "\x1b" not in formatted
    assert "\nERROR" not in formatted


def test_the_text_of_an_object_is_escaped(caplog: pytest.LogCaptureFixture) -> None:
    log(logging.WARNING, "100 %% of %s", ValueError("a\nb"))
    assert caplog.messages == [r"100 % of a\nb"]
