"""Durations and ids mean the same in each command and in views."""

import time

import pytest
from typer.testing import CliRunner

from qstore import Event, InvalidInput, LocalKvRepository, LocalQueueRepository, TransportRepository, open_view
from qstore.cli import app
from qstore.cli.input import parse_when
from qstore.common.validation import parse_duration
from tests.support.cli_runner import run

pytestmark = pytest.mark.slow


def test_a_duration_is_seconds_or_has_units():
    assert [parse_duration("since", text) for text in ("90", "0.5", "5m", "1h30m")] == [90, 0.5, 300, 5400]
    assert [parse_duration("since", text) for text in ("90s", "2 min", "1.5d", "2w")] == [90, 120, 129_600, 1_209_600]
    for text in ("", "9" * 400 + "d", "-1h", "1M", "5ms", "soon", "-1", "nan", "1h30"):
        with pytest.raises(InvalidInput, match="since: expected"):
            parse_duration("since", text)


@pytest.mark.parametrize("option", ["calls --since", "cancel --until", "history --since", "dead-letters --older-than"])
def test_a_date_or_an_epoch_time_is_not_taken_for_seconds(tmp_path, option):
    LocalQueueRepository.open(tmp_path).close()
    command, name = option.split()
    for number in ("20270105", f"{time.time():.0f}", f"{time.time() - 86_400}"):
        done = CliRunner().invoke(app, [command, str(tmp_path), name, number])
        assert f"{name}: found the number {number}, which looks like a time" in str(done.exception)


def test_other_large_numbers_stay_seconds():
    assert parse_when("--since", "31536000") == 31_536_000
    assert parse_when("--since", "20271301") == 20_271_301
    assert parse_when("--since", "20270105s") == 20_270_105


def test_the_error_for_another_form_of_a_date_shows_the_right_one():
    with pytest.raises(InvalidInput, match="For a date or a time, write 2030-01-31"):
        parse_when("--since", "04.01.2027")


@pytest.mark.parametrize("hour", ["3600", "1h"])
def test_options_and_views_take_both_forms(tmp_path, hour):
    LocalQueueRepository.open(tmp_path).close()
    LocalKvRepository.open(tmp_path).close()
    run("send", tmp_path, "later", "--delay", hour)
    run("send", tmp_path, "now")
    run("receive", tmp_path, "--visibility", hour, "--wait", hour)
    run("kv", "put", tmp_path, "a", "b", "--ttl", hour)
    run("watch", tmp_path, "--every", hour, "--count", 1)
    run("dead-letters", tmp_path, "--older-than", hour)
    with open_view(tmp_path) as view:
        messages = view.queue(since=hour)
        hidden_for = messages["visible_at"] - messages["enqueued_at"]
        assert [round(each.total_seconds() / 600) for each in hidden_for] == [6, 6]
        assert view.keys()["expires_at"].notna().all()
        assert len(view.dead_queue(older_than=hour)) == 0


def test_explain_takes_the_id_of_an_ordered_message(tmp_path):
    with TransportRepository.open(tmp_path, name="orders") as orders:
        id = orders.publish("ada", Event(kind="charge", data={}))
    with open_view(tmp_path) as view:
        assert view.explain(id=id).state == "ready"
    LocalQueueRepository.open(tmp_path).close()
    with open_view(tmp_path) as view:
        assert view.explain(id=id, queue="orders").state == "ready"
        assert view.explain(id=id).state == "absent"
    assert "is the head of its group" in run("explain", tmp_path, "--id", id, "--queue", "orders")


@pytest.mark.parametrize("subject", [["1"], ["--seq", "1"], ["1", "--queue", "localqueue"]])
def test_explain_names_the_option_for_a_message_of_a_localqueue(tmp_path, subject):
    LocalQueueRepository.open(tmp_path).close()
    done = CliRunner().invoke(app, ["explain", str(tmp_path), *subject])
    assert isinstance(done.exception, InvalidInput)
    assert "pass --id 1" in str(done.exception)
