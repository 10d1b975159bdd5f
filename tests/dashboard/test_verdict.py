"""The overview says "All is well" only while work moves."""

import time

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.activity.records import Presence, RunningMessage, Total
from qstore.dashboard.pages import PAGES
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from qstore.tasks.schedules.in_code import Ticker
from tests.support.application import BOTH_KINDS
from tests.support.dashboard_pages import Html

pytestmark = pytest.mark.slow


class Site:
    """An application whose calls are sent five minutes ago."""

    def __init__(self, engine):
        metadata = MetaData()
        self.engine = engine
        self.tasks = qstore.Tasks(
            metadata, queues=["default"], ordered_queues=["orders"], clock=lambda: time.time() - 300
        )
        self.charge = {queue: self.tasks.task(name=f"charge {queue}", queue=queue)(charge) for queue in BOTH_KINDS}
        metadata.create_all(engine)
        self.activity = qstore.ActivityRepository(engine, naming=self.tasks.stores.naming)

    def send(self, queue, group="ada"):
        self.charge[queue].options(group=group if queue == "orders" else None).send(self.engine)

    def heartbeat(self, *running, uptime=600):
        self.activity.note_worker(Presence("w", list(BOTH_KINDS), uptime, "1.0", messages=list(running)))

    def overview(self, age=0):
        with qstore.open_view(self.engine) as view:
            return Html(PAGES[""](RequestContext(view, {}, True, True, Checkup([], age), "shop"))).text


def charge() -> None: ...


@pytest.fixture
def site(tmp_path):
    engine = qstore.open_engine(tmp_path / "shop.sqlite", durability="normal")
    yield Site(engine)
    engine.dispose()


def test_an_outdated_check_does_not_count(site):
    assert "All is well" in site.overview(age=70)
    assert "Checking…" in site.overview(age=600)


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_call_that_an_idle_worker_does_not_start_is_a_problem(site, queue):
    site.send(queue)
    site.heartbeat()
    assert "1 thing needs attention" in site.overview()
    assert "starts none, although it is alive and idle" in site.overview()

    site.activity.add_totals([Total(queue, "other", succeeded=1)])
    assert "All is well" in site.overview()


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_worker_that_has_just_started_is_not_idle(site, queue):
    site.send(queue)
    site.heartbeat(uptime=0.2)
    assert "All is well" in site.overview()


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_worker_that_has_started_a_call_since_its_heartbeat_is_not_idle(site, queue):
    site.send(queue)
    site.send(queue, group="bob")
    site.heartbeat()
    repository = site.tasks.repository(site.engine, queue)
    if queue == "orders":
        repository.claim("w", 3600)
    else:
        repository.receive(visibility_timeout=3600)
    assert "All is well" in site.overview()


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_busy_threads_are_a_hint(site, queue):
    site.send(queue)
    site.heartbeat(RunningMessage(queue, 7, "export", 200))
    page = site.overview()
    assert "All threads are busy" in page
    assert "attention" not in page

    site.heartbeat(RunningMessage(queue, 8, "export", 5))
    assert "All is well" in site.overview()


@pytest.mark.parametrize("ending", ["stopped", "killed"])
def test_one_lost_worker_is_one_finding(site, ending):
    for queue in BOTH_KINDS:
        site.send(queue)
    site.heartbeat()
    with site.engine.begin() as connection:
        change = "stopped_at = seen_at" if ending == "stopped" else "seen_at = datetime('now', '-5 minutes')"
        connection.execute(text(f"UPDATE qstore_activity_workers SET {change}"))

    page = site.overview()

    assert "1 thing needs attention" in page
    assert "default, orders" in page


def test_calls_that_wait_for_a_limit_need_a_worker(site):
    limited = site.tasks.task(name="limited", limit=qstore.Limit(rate=1, period=86_400))(charge)
    limited.send_many(site.engine, [{}] * 2)
    site.tasks.worker(sessionmaker(site.engine)).drain()
    assert "so no call starts" in site.overview()

    site.heartbeat()
    assert "All is well" in site.overview()


@pytest.mark.parametrize("kind", ["in code", "at run time"])
def test_a_schedule_needs_a_worker(site, kind):
    task = site.charge["default"]
    if kind == "in code":
        site.tasks.schedule(task, cron="0 0 29 2 *")
        Ticker(site.tasks.schedules, "default")(site.engine)
    else:
        task.schedule(site.engine, "ada", cron="0 0 29 2 *")
    assert "No worker has been seen for this queue, so no call starts" in site.overview()

    site.heartbeat()
    assert "All is well" in site.overview()


def test_the_pause_of_a_task_shows_before_doctor_runs_again(site):
    site.tasks.pause(site.engine, site.charge["default"])
    assert "The task 'charge default' is paused" in site.overview()


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_pause_does_not_hide_that_a_queue_has_no_worker(site, queue):
    site.send(queue)
    site.tasks.repository(site.engine, queue).pause()
    page = site.overview()
    assert "2 things need attention" in page
    assert "The queue is paused" in page
    assert "No worker has been seen for this queue" in page

    site.heartbeat()
    assert "1 thing needs attention" in site.overview()


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_doctor_names_both_a_pause_and_the_lack_of_a_worker(site, queue):
    site.send(queue)
    site.tasks.repository(site.engine, queue).pause()
    assert [problem.kind for problem in examine(site.engine) if problem.queue] == ["paused", "no worker"]

    site.heartbeat()
    assert [problem.kind for problem in examine(site.engine) if problem.queue] == ["paused"]


@pytest.mark.parametrize("paused", ["queue", "task"])
def test_explain_names_both_a_pause_and_the_lack_of_a_worker(site, paused):
    site.send("default")
    if paused == "queue":
        site.tasks.repository(site.engine, "default").pause()
    else:
        site.tasks.pause(site.engine, site.charge["default"])
    with qstore.open_view(site.engine) as view:
        sentence = view.explain("default:1").sentence
    assert "is paused" in sentence
    assert "No worker has been seen" in sentence
