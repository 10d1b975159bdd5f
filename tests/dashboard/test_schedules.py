"""The page Schedules."""

import time
from importlib import import_module

import pytest

from tests.support.dashboard_pages import browsing, crawl
from tests.support.reports import Reports

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]


def keys_without_forms(app):
    keys = app.keys()
    return [key for key in keys if not key.startswith("qstore:form:")]


@pytest.fixture
def app(empty_engine, monkeypatch):
    monkeypatch.setattr(import_module("qstore.dashboard.pages.schedules"), "MOST", 2)
    app = Reports(empty_engine)
    app.add(app.report, "secret:1", "secret:2", "secret:3", "<x-key>&\n")
    app.add(app.bill, "secret:4")
    return app


def pages(visit, address):
    while address:
        yield (page := visit(address))
        address = page.link("Next page")


def test_pages_and_searches_list_each_schedule_once(app):
    with browsing(app.engine, "read") as visit:

        def listed(query):
            return [[n for n in range(5) if f"SECRET:{n}" in it.text] for it in pages(visit, f"schedules?{query}")]

        assert listed("") == [[1], [2, 3], [4]]
        assert listed("prefix=secret") == [[1, 2], [3, 4]]
        assert listed("prefix=secret&task=report") == [[1, 2], [3]]
        assert "No schedule matches" in visit("schedules?task=shop").text
        assert visit("schedules").forms == []
        visit("schedules?prefix=%00", status=400)


def test_buttons_run_pause_resume_and_remove(app):
    with browsing(app.place) as visit:
        page = visit("schedules?prefix=<")
        assert "x-key" not in page.names
        run, pause = page.forms
        assert "Sent the call" in visit(run, "POST").text
        assert [each.arguments for each in app.tasks.find(app.engine)] == [{"user": "<X-KEY>&\n"}]
        _, resume = visit(pause, "POST").forms
        assert [each.key for each in app.schedules() if each.is_paused] == ["<x-key>&\n"]
        assert "Nothing was changed" in visit(pause.replace("token=", "token=other"), "POST").text
        assert "Resumed the schedule" in visit(resume, "POST").text
        assert not app.schedules()[0].is_paused
        assert "Removed the schedule" in visit(visit(page.link("Remove")).forms[0], "POST").text
        assert len(keys_without_forms(app)) == 8
        visit(page.link("Remove"), status=404)
        assert "Nothing was changed" in visit(run.replace("token=", "token=other"), "POST").text


def test_a_schedule_in_code_can_be_removed(empty_engine):
    app = Reports(empty_engine, with_backup=True).store_backup()
    with browsing(empty_engine) as visit:
        page = visit("schedules")
        question = visit(page.link("Remove"))
        assert "No schedule has been seen" in visit(question.forms[0], "POST").text
        run, pause = page.forms
        assert "Nothing was changed" in visit(run, "POST").text
        assert "Nothing was changed" in visit(pause, "POST").text
    assert keys_without_forms(app) == []


def test_a_schedule_in_code_can_be_paused_and_resumed(empty_engine):
    app = Reports(empty_engine, with_backup=True).store_backup()
    with browsing(empty_engine, show_payloads=False) as visit:
        _, pause = visit("schedules").forms
        page = visit(pause, "POST")
        assert "my backup paused" in page.text
        assert "Nothing was changed" in visit(pause.replace("token=", "token=other"), "POST").text
        run, resume = page.forms
        assert "Sent the call" in visit(run, "POST").text
        assert "Resumed the schedule" in visit(resume, "POST").text
    assert not app.tasks.resume_schedule(empty_engine, "my backup")


def test_no_page_has_hidden_keys_or_arguments(app):
    found = crawl(app.engine, show_payloads=False)
    assert [address for address, page in found.items() if "secret" in page.source.lower()] == []
    with browsing(app.engine, show_payloads=False) as visit:
        assert [page.text.count("every 60 s") for page in pages(visit, "schedules")] == [2, 2, 1]
        visit("schedules?prefix=s", status=400)
        visit("confirm?action=remove-schedule&task=report&schedule=secret:1", status=400)
        visit("act?action=run&task=report&schedule=secret:1", "POST", status=400)


@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_a_schedule_made_at_run_time_says_if_its_last_tick_was_skipped(empty_engine):
    now = [time.time() - 600]
    app = Reports(empty_engine, clock=lambda: now[0])
    app.add(app.report, "ada")
    queue = app.tasks.repository(empty_engine, "default")

    def tick():
        previous = app.schedules()[0].last_tick
        now[0] += 60
        app.work_until(lambda: app.schedules()[0].last_tick != previous)
        return visit("schedules").text

    with browsing(empty_engine) as visit:
        queue.pause()
        assert "skipped" not in tick()
        assert "skipped" in tick()
        assert "(skipped)" in app.command().stdout
        app.tasks.cancel_all(empty_engine, queue="default")
        assert "skipped" not in tick()


@pytest.mark.parametrize("show_payloads", [True, False])
@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_the_schedules_of_a_paused_queue_have_a_badge(empty_engine, show_payloads):
    app = Reports(empty_engine, with_backup=True).store_backup()
    app.add(app.report, "ada")
    app.add(app.bill, "bob")
    queue = app.tasks.repository(empty_engine, "default")

    with browsing(empty_engine, show_payloads=show_payloads) as visit:
        queue.pause()
        text = visit("schedules").text
        assert "my backup queue paused" in text
        assert "queue paused every 60 s report" in text
        assert "no worker every 60 s shop:bill" in text
        queue.resume()
        assert "queue paused" not in visit("schedules").text


@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_a_tick_has_its_seconds(empty_engine):
    app = Reports(empty_engine)
    app.report.schedule(empty_engine, "often", every=20)
    [schedule] = app.schedules()

    with browsing(empty_engine) as visit:
        assert f", {schedule.next_tick:%H:%M:%S} UTC" in visit("schedules").text
