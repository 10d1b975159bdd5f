"""Lets a form act once, also if a double click sends it twice, and to two processes.

Each form of a page has a random token. The first request stores an empty value under it in a localkv, and then its
result. A further request waits for that result.
"""

import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from hashlib import sha256

from qstore.backends.database.error_kinds import ERRORS
from qstore.dashboard.source import Reachable, writing_engine
from qstore.errors import QstoreError
from qstore.explore import View
from qstore.explore.rows.task_queues import task_localkvs
from qstore.localkv import LocalKvRepository
from qstore.stores import LOCALKV

_KEEP_RESULT = 3600

_LONGEST_WAIT = 120
"""The seconds after which a request without a result counts as crashed."""

_POLL = 0.05


def once(fields: Mapping[str, str], view: View, target: Reachable, act: Callable[[], dict[str, str]]) -> dict[str, str]:
    """Call `act` and return its result, or return the result of an earlier request with the same `fields`."""
    stores = task_localkvs(view.places) or [location for location in view.places if location.store == LOCALKV.name]
    if "token" not in fields or not stores:
        return act()
    key = f"qstore:form:{sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()}"
    with writing_engine(stores[0], target) as engine, LocalKvRepository(engine, naming=stores[0].naming) as localkv:
        while not localkv.put(key, b"", ttl=_LONGEST_WAIT, if_not_exists=True):
            while (stored := localkv.get(key)) == b"":
                time.sleep(_POLL)
            if stored is not None:
                return dict(json.loads(stored))
        try:
            result = act()
        except Exception:
            with suppress(QstoreError, *ERRORS):  # the error of the action says more
                localkv.delete(key)
            raise
        with suppress(QstoreError, *ERRORS):  # the action has succeeded, and its page must say so
            localkv.put(key, json.dumps(result).encode(), ttl=_KEEP_RESULT)
        return result
