"""The overview drops the finding of an unknown task without waiting for the next run of `doctor`."""

import pytest

from qstore.activity.records import Presence
from qstore.explore.doctor import examine

pytestmark = pytest.mark.slow

FINDING = "No worker knows the tasks of some queued calls: 'export', 'import'"


def start_worker(shop, name, kinds):
    shop.activity.note_worker(Presence(name, ["mails"], 5, "1.0", kinds=kinds))


@pytest.fixture
def findings(shop):
    """The living worker knows neither `export` nor `import`. A worker that knew both stopped before the check."""
    for kind in ("remind", "export", "import"):
        shop.mails.send({"kind": kind})
    start_worker(shop, "old", ["remind"])
    start_worker(shop, "earlier", ["export", "import"])
    stop_worker(shop, "earlier", "2020-01-01 00:00:00")
    return examine(shop.engine)


def stop_worker(shop, name, time):
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE qstore_activity_workers SET stopped_at = ? WHERE worker_id = ?", (time, name)
        )


def test_the_finding_goes_when_workers_know_all_its_tasks_although_other_messages_wait(shop, findings):
    start_worker(shop, "exporter", ["export"])
    assert FINDING in shop.overview(findings).text

    start_worker(shop, "importer", ["import"])
    assert FINDING not in shop.overview(findings).text


def test_the_finding_goes_when_a_worker_takes_any_kind(shop, findings):
    start_worker(shop, "new", None)

    assert FINDING not in shop.overview(findings).text


def test_the_finding_does_not_return_when_the_new_worker_stops(shop, findings):
    start_worker(shop, "new", ["export", "import"])
    stop_worker(shop, "new", "2100-01-01 00:00:00")

    assert FINDING not in shop.overview(findings).text
