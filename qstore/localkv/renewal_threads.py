"""Renews sync locks: one thread for all locks on an engine, however many they are."""

import os
import threading
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator
from functools import cache, partial
from typing import Any

from qstore.compat.sqlalchemy.pools import original_engine
from qstore.localkv.lock_state import Hold
from qstore.repository.connections import engine_behind

LONGEST_SLEEP = 0.5
"""Seconds after which a thread looks for new locks, and ends if it has none. Most locks end before that."""

BATCH = 200
"""The most locks that one transaction renews."""


class _Renewer:
    """The locks of one thread."""

    def __init__(self) -> None:
        self.holds: set[Hold] = set()
        self.has_urgent_lock = threading.Event()


class RenewalThreads:
    """The threads of a process."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._renewers: dict[int, _Renewer] = {}
        """By the id of their engine, so that an idle thread keeps no engine alive."""

    def add(self, hold: Hold) -> None:
        """Renew a lock for as long as it is valid."""
        key = id(original_engine(engine_behind(hold.localkv)))
        with self._mutex:
            renewer = self._renewers.get(key)
            if renewer is None:
                renewer = _Renewer()
                threading.Thread(target=self._run, args=(key, renewer), name="qstore locks", daemon=True).start()
                self._renewers[key] = renewer
            renewer.holds.add(hold)
        hold.on_release(renewer.holds.discard)
        if hold.until_renewal() < LONGEST_SLEEP:
            renewer.has_urgent_lock.set()

    def _run(self, key: int, renewer: _Renewer) -> None:
        seconds = LONGEST_SLEEP
        while True:
            renewer.has_urgent_lock.wait(seconds)
            renewer.has_urgent_lock.clear()
            with self._mutex:
                if not renewer.holds:
                    del self._renewers[key]
                    return
            seconds = _renew_due(renewer.holds)


def renewal_threads() -> RenewalThreads:
    """Return the object of this process. A forked child has neither the threads nor the locks of its parent."""
    return _of_process(os.getpid())


@cache
def _of_process(_pid: int) -> RenewalThreads:
    return RenewalThreads()


def _renew_due(holds: set[Hold]) -> float:
    """Renew the locks that are due, and forget the lost ones. Returns the seconds until the next look."""
    valid = []
    for hold in holds.copy():
        if hold.is_valid:
            valid.append(hold)
        else:
            holds.discard(hold)
    if any(hold.is_due for hold in valid):
        for batch in _batches([hold for hold in valid if hold.is_due or hold.can_be_renewed_early]):
            _renew(batch)
    return min([LONGEST_SLEEP, *(hold.until_renewal() for hold in valid if hold.is_valid)])


def _batches(holds: list[Hold]) -> Iterator[list[Hold]]:
    """Yield the locks that can share a transaction, the most urgent first."""
    groups: defaultdict[Hashable, list[Hold]] = defaultdict(list)
    for hold in sorted(holds, key=Hold.until_renewal):
        groups[hold.renewal_group].append(hold)
    for group in groups.values():
        for start in range(0, len(group), BATCH):
            yield group[start : start + BATCH]


def _renew(batch: list[Hold]) -> None:
    try:
        batch[0].connections.run(partial(_renew_keys, batch))
    except Exception as error:  # noqa: BLE001  it becomes the cause of LockLost
        for hold in batch:
            hold.note_failed_renewal(error)


def _renew_keys(batch: list[Hold], localkv: Any) -> None:
    sent_at = time.monotonic()
    renewed = batch[0].as_owner(partial(localkv._renew_many, [hold.renewal for hold in batch]))
    for hold in batch:
        hold.note_renewal(sent_at, has_token=hold.value in renewed)
