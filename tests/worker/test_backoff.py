"""`qstore.backoff` returns a function for `retry_delay`."""

from datetime import timedelta

import pytest

from qstore import InvalidInput, backoff

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("attempt", "expected"), [(1, 60), (2, 180), (3, 540)])
def test_delays_grow_and_vary(attempt, expected):
    delay = backoff(timedelta(minutes=1), factor=3, most=timedelta(hours=1))
    delays = {delay(attempt) for _ in range(50)}
    assert len(delays) > 1
    assert all(0.9 * expected <= each <= 1.1 * expected for each in delays)


def test_no_delay_is_above_most():
    assert [backoff(5)(attempt) for attempt in (9, 1024, 10**9)] == [600] * 3
    assert max(backoff(7, most=7)(1) for _ in range(50)) == 7


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((601,), "at most 600 seconds, found 601. Pass a higher `most`"),
        ((0,), "first"),
        (("1",), "first"),
        ((1, 0.5), "factor"),
        ((1, float("nan")), "factor"),
        ((1, "2"), "factor"),
        ((1, 2, None), "most"),
    ],
)
def test_bad_arguments_are_refused(arguments, text):
    with pytest.raises(InvalidInput, match=text):
        backoff(*arguments)


def test_worker_waits_for_the_delay(file_shop):
    events = []
    file_shop.send("a")
    worker = file_shop.worker(lambda *_: 1 / 0, retry_delay=backoff(300), on_event=events.append)
    assert worker.drain() == 0
    assert 270 <= events[-1].retry_delay <= 330
