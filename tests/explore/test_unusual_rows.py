"""Views of retries, of values that other programs wrote, and of texts that have a meaning for charts or terminals."""

import io
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("matplotlib", reason="the extra test-all contains it")

import matplotlib.pyplot as plt

from qstore import Event, LocalQueueRepository, TransportRepository, doctor, open_view
from qstore.explore.doctor import Finding
from tests.support.backends import backend_of, parameters
from tests.support.looking import view_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", parameters(("opened", "host", "postgres")))
def test_a_message_that_waits_for_its_retry_is_delayed(kind: str, tmp_path: Path) -> None:
    with backend_of(kind, tmp_path) as backend:
        queue = backend.localqueue()
        ids = queue.send_many(["retried", "held again"])
        retried, again = queue.receive(2)
        queue.nack(retried.receipt_handle, delay=600)
        queue.nack(again.receipt_handle)
        assert len(queue.receive(1)) == 1
        with view_of(kind, backend) as view:
            [summary] = (each for each in view.summary() if each.store == "localqueue")
            assert summary.states == {"delayed": 1, "in flight": 1}
            assert [row["state"] for row in view.peek("queue")] == ["delayed", "in flight"]
            assert [view.explain(id=each).state for each in ids] == ["delayed", "in flight"]


def test_the_sql_view_shows_retries_and_works_without_the_side_table(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("retried")
        queue.nack(queue.receive(1)[0].receipt_handle, delay=600)
    with open_view(tmp_path) as view, closing(sqlite3.connect(tmp_path / "localqueue.sqlite")) as other:
        for state in ("delayed", "in flight"):
            with view.engine.connect() as connection:
                assert connection.exec_driver_sql("SELECT state FROM qstore_queue_view").scalar() == state
            assert view.peek("queue")[0]["state"] == state
            other.execute("DROP TABLE IF EXISTS given_back")


@pytest.mark.parametrize("odd", [0.5, "un\nknown", b"\xff", float("-inf")])
def test_a_value_that_is_no_integer_hides_no_row(odd: object, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue, TransportRepository.open(tmp_path) as transport:
        queue.send_many(["dead", "odd", "plain"])
        queue.dead_letter(queue.receive(1)[0].receipt_handle, reason="why")
        transport.publish("odd", Event(kind="placed"))
    with closing(sqlite3.connect(tmp_path / "localqueue.sqlite")) as other, other:
        other.execute("UPDATE messages SET attempt = ?1, enqueued_at = ?1 WHERE id = 2", (odd,))
        other.execute("UPDATE dead_letters SET attempts = ?1, dead_at = ?1, reason = ?1", (odd,))
    with closing(sqlite3.connect(tmp_path / "transport.sqlite")) as other, other:
        other.execute("UPDATE groups SET priority = ?1, last_claimed_at = ?1", (odd,))
    with open_view(tmp_path) as view:
        assert view.queue(library="polars")["attempt"].to_list() == [None, 0]
        assert list(view.queue(library="pandas")["attempt"].isna()) == [True, False]
        assert next(view.dead_queue(library="polars", chunk=1))["attempts"].to_list() == [None]
        assert view.groups(library="pandas")["priority"].isna().all()
        assert view.peek("queue")[0]["attempt"] == odd
        for found in (view.explain(id=1), view.explain(id=2), view.explain("odd")):
            assert found.sentence.isprintable()
        assert "localqueue" in str(view)
    assert "dead letters" in [each.kind for each in doctor(tmp_path)]


def test_group_ids_are_drawn_as_text(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path) as transport, open_view(tmp_path) as view:
        transport.publish_many([(group, Event(kind="placed")) for group in ("$x^$", "a\n\x1b[31m")])
        figure, ax = plt.subplots()
        view.plot_groups(ax=ax)
    figure.savefig(io.BytesIO(), format="svg")
    plt.close(figure)
    assert [label.get_text() for label in ax.get_yticklabels()] == ["$x^$", r"a\n\x1b[31m"]


def test_a_path_stays_text_in_notebooks_and_findings(tmp_path: Path) -> None:
    directory = tmp_path / "<b>$5 to $10\x1b[2J"
    LocalQueueRepository.open(directory).close()
    with open_view(directory) as view:
        assert r"&lt;b&gt;<span>$</span>5 to <span>$</span>10\x1b[2J" in view._repr_html_()
        assert "\x1b" not in str(view)
    assert str(Finding("a\nb", "kind", "c\u2028d")) == r"a\nb: c\u2028d"
