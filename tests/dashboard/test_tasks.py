"""The list of tasks, and the page of one."""

import pytest
from sqlalchemy import text

from qstore.activity.records import Attempt, Presence, Total
from tests.support.dashboard_pages import Shop, browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]


def names(page):
    return [text for address, text in page.links if address.startswith("task?") and not text.isdigit()]


def set_back(shop, table, column, hours, condition="1 = 1"):
    earlier = f"{column} - interval '{hours} hours'"
    if shop.engine.name == "sqlite":
        earlier = f"datetime({column}, '-{hours} hours') || substr({column}, 20)"
    with shop.engine.begin() as connection:
        connection.execute(text(f"UPDATE qstore_activity_{table} SET {column} = {earlier} WHERE {condition}"))


def test_the_list_can_be_sorted_by_each_figure(empty_engine):
    shop = Shop(empty_engine)
    shop.activity.add_totals(
        [
            Total("mails", "busy", succeeded=90, failed=1, total_duration=91, longest_duration=50),
            Total("orders", "busy", succeeded=10, total_duration=10, longest_duration=1),
            Total("mails", "failing", succeeded=2, failed=7, total_duration=18, longest_duration=3),
            Total("mails", "slow", succeeded=1, total_duration=9, longest_duration=9),
            Total("mails", None, succeeded=1),
        ]
    )
    shop.activity.note_worker(Presence("w", ["mails"], 5, "1.0", kinds=["busy", "idle"]))
    with browsing(empty_engine) as visit:
        page = visit("tasks")
        assert "busy mails orders 100 1 1.0 s 50 s" in page.text
        assert names(page) == ["busy", "failing", "idle", "slow"]
        for column, expected in {
            "Succeeded": ["busy", "failing", "slow", "idle"],
            "Failed": ["failing", "busy", "idle", "slow"],
            "Mean duration": ["slow", "failing", "busy", "idle"],
            "Longest duration": ["busy", "slow", "failing", "idle"],
        }.items():
            assert names(visit(page.link(column))) == expected, column
        assert "expected name or succeeded" in visit("tasks?sort=colour", status=400).text


def test_a_task_shows_the_counts_and_the_grouped_errors_of_the_chosen_span(empty_engine):
    shop = Shop(empty_engine)
    for hours in (100, 5, 0):
        shop.activity.add_totals([Total("mails", "welcome", succeeded=4, failed=1), Total("mails", "other", failed=9)])
        shop.add_failures(1, f"no user {hours}")
        set_back(shop, "totals", "minute", hours)
        set_back(shop, "attempts", "started_at", hours)
    shop.activity.record(Attempt("mails", 1, None, "other", 1, "failed", "w", 0.1, "Timeout"))
    with browsing(empty_engine) as visit:
        hour = visit(visit("tasks").link("welcome"))
        day, weeks = visit(hour.link("Day")), visit(hour.link("14 days"))
        assert len(visit(weeks.link("no user …")).ids) == 3
    assert "Succeeded4 Failed1" in hour.text
    assert "Succeeded8 Failed2" in day.text
    assert "Succeeded12 Failed3" in weeks.text
    assert "no user 0 1" in hour.text
    assert "no user … 2" in day.text
    assert "Timeout" not in weeks.text


def test_pages_speak_of_calls_only_where_tasks_can_be(shop, queue, tmp_path):
    for each in (shop.mails, queue):
        each.send({"kind": "welcome", "data": {"to": "ada"}})
    with browsing(shop.engine) as visit:
        assert "CallStateTask" in (text := visit("queue?name=mails").text)
        assert ' to="ada"' in text
    with browsing(tmp_path) as visit:
        assert "MessageStateKind" in (text := visit("queue?name=localqueue").text)
        assert '{"kind":"welcome"' in text


def test_a_call_waits_until_its_first_attempt(empty_engine):
    shop = Shop(empty_engine)
    now = shop.keys.now()
    shop.activity.record_many(
        Attempt("mails", id, None, task, attempt, "succeeded", "w", 0, sent_at=wait and now - wait)
        for id, (task, attempt, wait) in enumerate(
            [("a", 1, 7230), ("a", 2, 99_000), ("b", 1, 3630), ("b", 1, 18_030), ("b", 1, None), ("c", 1, 14_430)]
        )
    )
    with browsing(empty_engine) as visit:
        assert names(visit("tasks?sort=mean_wait")) == ["c", "b", "a"]
        assert names(visit("tasks?sort=longest_wait")) == ["b", "c", "a"]
        assert "Mean wait3 h 0 min Longest wait5 h 0 min" in visit("task?name=b").text


def test_a_retried_dead_call_has_waited_once(empty_engine):
    shop = Shop(empty_engine)
    now = shop.keys.now()
    shop.activity.record(Attempt("mails", 1, None, "a", 1, "dead-lettered", "w", 0, sent_at=now - 3630))
    shop.activity.record(Attempt("mails", 1, None, "a", 1, "succeeded", "w", 0, sent_at=now - 99_000))
    shop.activity.record(Attempt("orders", 1, "ada", "a", 1, "succeeded", "w", 0, sent_at=now - 10_830))
    with browsing(empty_engine) as visit:
        page = visit("task?name=a")
    assert "Mean wait2 h 0 min Longest wait3 h 0 min" in page.text
    assert "of 2 calls" in page.text


def test_the_failures_of_a_task_include_those_that_a_killed_worker_has_not_added_to_the_totals(shop):
    shop.add_failures(3, "The worker ended")
    with browsing(shop.engine) as visit:
        assert "Failed3 " in visit("task?name=welcome").text
        shop.activity.add_totals([Total("mails", "welcome", failed=2, total_duration=8, longest_duration=4)])
        assert "Failed3 Mean duration4" in visit("task?name=welcome").text
        assert ["failures?kind=welcome", "3"] in visit("tasks").links
