"""Run the workers of a shop, and read their leases."""

import threading
from typing import Any

import pytest

from qstore import InvalidInput
from tests.support.conditions import PATIENCE
from tests.support.shop import Effect, Shop


def lock_ends(shop: Shop) -> Any:
    """Return when the lease of each message ends."""
    column = "lock_expiry" if shop.store == "transport" else "visible_at"
    key = "seq" if shop.store == "transport" else "id"
    return shop.rows(f"SELECT {column} FROM qstore_{shop.store}_messages ORDER BY {key}")


def drain(shop, handler, **options):
    """Handle one message. Returns the names of its events after the start."""
    events = []
    shop.send("a")
    shop.worker(handler, **{"atomic": False, "retry_delay": 0} | options, on_event=events.append).drain()
    return [each.name for each in events if each.name != "started"]


def add(session, number):
    session.add(Effect(message=number))


class Running:
    """A worker that runs in a thread."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self._thread = threading.Thread(target=worker.run)
        self._thread.start()

    def stop(self) -> None:
        self.worker.stop()
        self._thread.join(PATIENCE)
        assert not self._thread.is_alive()


def refusal(shop: Shop, worker: Any) -> str:
    """Return why a worker refuses its sessions. On MySQL, it checks them at its start, and elsewhere in an attempt."""
    if shop.database == "mysql":
        with pytest.raises(InvalidInput) as raised:
            worker.drain()
        return str(raised.value)
    worker.drain()
    [(_, reason)] = shop.dead_letters()
    return reason
