"""A test of the application replaces `time.time` after the mount, as freezegun does."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import qstore
from tests.support.application import BOTH_KINDS, Application

pytestmark = pytest.mark.slow

NO_CLOCK: Any = None


@pytest.mark.parametrize("each_app", ["sqlite", "async sqlite"], indirect=True)
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_calls_and_keys_on_sqlite_follow_the_replaced_clock(each_app, monkeypatch, queue):
    app = Application(each_app.engine, NO_CLOCK, is_async=each_app.is_async)
    kv = app.tasks.stores.localkv(app.engine)
    now = datetime(2024, 1, 1, tzinfo=UTC)
    monkeypatch.setattr("time.time", now.timestamp)

    @app.task(queue=queue)
    def remind() -> None:
        if kv.exists("early"):
            raise qstore.Retry(delay=3600)
        app.calls.append("retried")

    kv.put("early", b"", ttl=60)
    remind.send(app.engine)
    app.recorder().options(at=now + timedelta(hours=1)).send(app.engine, "at")
    app.drain()
    assert app.calls == []

    monkeypatch.setattr("time.time", (now + timedelta(hours=2)).timestamp)
    app.drain()
    assert sorted(app.calls) == ["at", "retried"]
