"""The demo on a system without SIGKILL."""

from __future__ import annotations

import sys

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from qstore import Event, demo


def test_worker_ends_abruptly_without_sigkill(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("signal.SIGKILL")
    monkeypatch.setattr("os._exit", sys.exit)
    monkeypatch.setattr(demo, "KILLED_AFTER", 1)
    engine = create_engine("sqlite://")
    demo.Base.metadata.create_all(engine)
    with Session(engine) as session:
        transport = demo.stores.transport(session)
        transport.publish("customer", Event(kind="placed", data={"order": 1}))
        lease = transport.claim("worker")
        assert lease is not None
        with pytest.raises(SystemExit, match="1"):
            demo._charge_until_killed(session, lease)
    engine.dispose()
