"""Jobs that have kept their commits from Celery run in `qstore work`, without the option `atomic`.

The comment beside each expectation says what Celery would leave. `TestUnlikeCelery` has the cases where qstore differs.
"""

import os
import runpy
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

pytest.importorskip("flask_sqlalchemy", reason="the extra applications contains it")

from flask import Flask
from sqlalchemy import select
from sqlalchemy.orm import Session

from qstore import CallStatus
from tests.applications.invoicing import jobs
from tests.applications.invoicing.app import create_app
from tests.applications.invoicing.models import Customer, Invoice, Line, Payment, db, tasks
from tests.applications.invoicing.services import Service
from tests.applications.project import Database
from tests.support.conditions import PATIENCE, wait_until
from tests.support.marks import POSTGRESQL
from tests.support.processes import Ready, children

pytestmark = pytest.mark.slow


def work(ready: Ready, config: dict[str, str]) -> None:
    """Run `qstore work` in a child process, which starts sooner than a new Python."""
    os.environ.update({f"FLASK_{name}": value for name, value in config.items()})
    sys.argv[1:] = ["work", "tests.applications.invoicing.app:create_worker", "--concurrency", "3"]
    runpy.run_module("qstore", run_name="__main__", alter_sys=True)


@pytest.fixture(scope="module", params=["sqlite", POSTGRESQL])
def app(request, tmp_path_factory) -> Iterator[Flask]:
    """The application with its workers. The tests share its database, so each test has its own invoice numbers."""
    directory = tmp_path_factory.mktemp("invoicing")
    database = Database(request.param, directory / "invoicing.sqlite")
    url = database.url
    if request.param == "sqlite":  # on a stalled machine, the default of 5 seconds is too short to get the write lock
        url = url.update_query_dict({"timeout": str(PATIENCE)})
    config = {
        "SQLALCHEMY_DATABASE_URI": url.render_as_string(hide_password=False),
        "SERVICE_DIRECTORY": str(directory),
    }
    app = create_app(config)
    with ExitStack() as stack:
        stack.callback(database.drop)
        with app.app_context():
            stack.callback(db.engine.dispose)
            db.create_all()
        stack.enter_context(children((work, config), (work, config)))
        yield app


@pytest.fixture(autouse=True)
def service(app) -> Iterator[Service]:
    with app.app_context():
        yield app.extensions["service"]


def wait_for_workers() -> None:
    """Wait until all calls have ended, also those that other calls have sent."""
    wait_until(lambda: not any(call.state in {"queued", "running"} for call in tasks.find(db.engine)))


def run(job, *arguments, **keywords) -> str:
    """Let a worker run a job, and return the final state of its call."""
    sent = job.send(db.engine, *arguments, **keywords)
    wait_for_workers()
    status: CallStatus | None = tasks.status(db.engine, sent)
    assert status is not None
    return status.state


def read(query) -> list:
    with Session(db.engine) as session:
        return list(session.scalars(query))


def read_invoice(number: str) -> Invoice:
    [invoice] = read(select(Invoice).filter_by(number=number))
    assert isinstance(invoice, Invoice)
    return invoice


def read_lines(number: str) -> list[int]:
    return read(select(Line.cents).join(Invoice).where(Invoice.number == number).order_by(Line.id))


def read_payments(statement: str) -> list[int]:
    return read(select(Payment.cents).filter_by(statement=statement).order_by(Payment.id))


def read_numbers(prefix: str) -> list[str]:
    return read(select(Invoice.number).where(Invoice.number.startswith(prefix)).order_by(Invoice.id))


def test_each_save_is_stored():
    run(jobs.create_invoice, "saved", ["10", "20"])
    assert read_invoice("saved").status == "open"  # Celery: the last save
    assert read_lines("saved") == [10, 20]  # Celery: each line, once


def test_saves_before_an_error_stay_and_are_not_repeated():
    state = run(jobs.create_invoice, "half-saved", ["10", "no number", "30"])
    assert read_invoice("half-saved").status == "draft"  # Celery: the first save
    assert read_lines("half-saved") == [10]  # Celery: the line before the error, once
    assert state == "dead"  # Celery: FAILURE


def test_a_loop_goes_on_after_it_has_rolled_back_an_item():
    run(jobs.import_payments, "january", [("a", "1"), ("a", "2"), ("b", "3"), ("b", "4")])
    assert read_payments("january") == [1, 3]  # Celery: all but the duplicates


def test_a_loop_keeps_the_items_before_an_error():
    state = run(jobs.import_payments, "february", [("c", "1"), ("d", "2"), ("e", "no number"), ("f", "4")])
    assert read_payments("february") == [1, 2]  # Celery: the items before the error
    assert state == "dead"  # Celery: FAILURE


def test_requests_see_the_status_and_can_write_during_slow_work(service):
    Invoice(number="slow").save()
    service.hold("slow")
    try:
        jobs.render_invoice.send(db.engine, "slow")
        wait_until(lambda: service.count_requests("slow"))
        assert read_invoice("slow").status == "processing"  # Celery: visible at once
        Invoice(number="meanwhile").save()  # Celery: the job holds no lock
    finally:
        service.release("slow")
    wait_for_workers()
    assert read_invoice("slow").status == "done"  # Celery: the second commit
    assert read_invoice("slow").document == "answer for slow"  # Celery: the second commit


def test_failed_slow_work_keeps_its_status(service):
    Invoice(number="unrendered").save()
    service.fail("unrendered", times=1)
    run(jobs.render_invoice, "unrendered")
    assert read_invoice("unrendered").status == "processing"  # Celery: the first commit, and no retry


def test_the_status_from_an_except_block_is_stored(service):
    Invoice(number="declined").save()
    service.fail("declined", times=1)
    state = run(jobs.charge_invoice, "declined")
    assert read_invoice("declined").status == "failed"  # Celery: the commit in `except`
    assert read_invoice("declined").error == "the service is down"  # Celery: the commit in `except`
    assert read_payments("declined") == []  # Celery: rolled back
    assert service.count_requests("declined") == 1  # Celery: no retry
    assert state == "dead"  # Celery: FAILURE


def test_a_job_that_has_only_read_is_retried(service):
    Invoice(number="late").save()
    service.fail("late", times=jobs.MAX_RETRIES)
    run(jobs.book_invoice, "late")
    assert read_invoice("late").status == "booked"  # Celery: the last retry succeeds


def test_the_last_retry_stores_its_failure(service):
    attempts = jobs.MAX_RETRIES + 1
    Invoice(number="unbooked").save()
    service.fail("unbooked", times=attempts)
    run(jobs.book_invoice, "unbooked")
    assert read_invoice("unbooked").status == "failed"  # Celery: the commit of the last retry
    assert service.count_requests("unbooked") == attempts  # Celery: the first run and each retry


def test_a_follow_up_job_that_is_sent_before_the_commit_runs_once(service):
    Invoice(number="sent-first").save()
    run(jobs.approve_invoice, "sent-first", sends_first=True)
    assert read_invoice("sent-first").status == "done"  # Celery: the follow-up job has run
    assert service.count_requests("sent-first") == 1  # Celery: once


def test_a_follow_up_job_that_is_sent_after_the_commit_runs_once(service):
    Invoice(number="sent-last").save()
    run(jobs.approve_invoice, "sent-last", sends_first=False)
    assert read_invoice("sent-last").status == "done"  # Celery: the follow-up job has run
    assert service.count_requests("sent-last") == 1  # Celery: once


def test_a_follow_up_job_that_is_sent_before_the_commit_survives_an_error(service):
    Invoice(number="unannounced").save()
    service.fail("chat-unannounced", times=1)
    run(jobs.approve_invoice, "unannounced", sends_first=True)
    assert read_invoice("unannounced").status == "done"  # Celery: the follow-up job has run


def test_concurrent_jobs_get_or_create_one_customer():
    numbers = [f"assigned-{index}" for index in range(12)]
    for number in numbers:
        Invoice(number=number).save()
    jobs.assign_customer.send_many(db.engine, [{"number": number, "email": "ada@example.org"} for number in numbers])
    wait_for_workers()
    customer_ids = read(select(Customer.id))
    assert len(customer_ids) == 1  # Celery: one job creates the customer
    assert {read_invoice(number).customer_id for number in numbers} == set(customer_ids)  # Celery: the others get it


def test_deleted_rows_are_gone():
    draft = Invoice(number="old-draft").save()
    line_id = Line(invoice_id=draft.id, cents=10).save().id
    Invoice(number="old-open", status="open").save()
    run(jobs.delete_drafts, "old-", at_most=1)
    assert read_numbers("old-") == ["old-open"]  # Celery: all but the draft
    assert read(select(Line).filter_by(id=line_id)) == []  # Celery: deleted with the draft


class TestUnlikeCelery:
    """A job that is ported line by line leaves other rows in these cases, so the guide must warn of each."""

    def test_a_job_that_commits_a_status_and_asks_for_a_retry_is_dead(self, service):
        Invoice(number="retrying").save()
        service.fail("retrying", times=1)
        state = run(jobs.book_invoice, "retrying", shows_retries=True)
        assert read_invoice("retrying").status == "retrying"  # Celery: "booked", by the retry
        assert state == "dead"  # Celery: SUCCESS

    def test_an_error_drops_a_follow_up_job_that_is_sent_after_the_commit(self, service):
        Invoice(number="dropped").save()
        service.fail("chat-dropped", times=1)
        run(jobs.approve_invoice, "dropped", sends_first=False)
        assert read_invoice("dropped").status == "approved"  # Celery: "done", by the follow-up job

    def test_the_rollback_of_an_item_drops_the_follow_up_job_of_the_item_before(self):
        Invoice(number="g").save()
        state = run(jobs.import_payments, "march", [("g", "1"), ("g", "2")], books=True)
        assert read_payments("march") == [1]  # Celery: the same
        assert state == "succeeded"  # Celery: SUCCESS
        assert read_invoice("g").status == "draft"  # Celery: "booked", by the follow-up job

    def test_a_view_that_sends_after_its_commit_loses_the_job(self, app):
        app.test_client().post("/invoices/posted")
        db.session.remove()  # the request has shared the test's application context, which is still open
        wait_for_workers()
        assert read_invoice("posted").status == "draft"  # Celery: "done", by the job

    def test_the_worker_commits_the_deletions_of_a_job_that_returns_without_a_commit(self):
        Invoice(number="refused-1").save()
        Invoice(number="refused-2").save()
        run(jobs.delete_drafts, "refused-", at_most=1)
        assert read_numbers("refused-") == []  # Celery: both drafts, because the end of the context rolls back
