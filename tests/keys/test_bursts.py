"""A small case of `bursts.py`: a Flask application with a cache, a limiter, sessions and a lock, under gunicorn."""

import pytest

pytest.importorskip("flask_session", reason="the extra test-all contains it")
pytest.importorskip("gunicorn", reason="the extra test-all contains it, except on Windows")

from tests.keys.bursts import Load, run
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(database="sqlite", worker="gevent"),
    pytest.mark.exhaustive_if(database="postgresql", worker="threads"),
    pytest.mark.exhaustive_if(database="mysql", worker="gevent"),
]

LOAD = Load(processes=2, bursts=2, requests=40, locks=20)

CONNECTIONS_OF_A_PROCESS = 3 + 3 + 5 + 3
"""The pools of the application, of its repositories, of the back ends, and of the locks."""


@pytest.mark.parametrize("worker", ["gevent", "threads"])
@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_bursts_of_requests_succeed_with_a_bounded_number_of_connections(database, worker):
    report = run(database, worker, LOAD)
    assert not report.faults, str(report)
    assert max(report.connections, default=0) <= LOAD.processes * CONNECTIONS_OF_A_PROCESS
