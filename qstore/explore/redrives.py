"""Redrives dead letters for the commands and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from qstore.calls import retrying
from qstore.calls.stores import CallStores
from qstore.discovery import StoreLocation
from qstore.explore.deletions import stores_of
from qstore.queues.internals import internals


class Redriver:
    """Redrives through the `repository` of one of these `places`. In a queue of tasks, that is a plain retry."""

    def __init__(self, places: Sequence[StoreLocation], queue: StoreLocation, repository: Any) -> None:
        self._repository = repository
        self._stores = stores_of(places, queue, repository)

    def redrive(self, ids: Sequence[int], dead_by: float | None = None) -> int:
        """Redrive dead letters, but no call that has a `plain_refusal`. Returns their number.

        `dead_by`: epoch seconds. A message that has died later stays.
        """
        name = self._repository.name

        def change(queue: Any, chosen: Sequence[int]) -> int:
            if dead_by is None:
                return int(queue.redrive(chosen))
            return int(internals(queue).change_dead("redrive", chosen, dead_by))

        def retry(stores: CallStores) -> int:
            refusals = retrying.plain_refusals(stores, name, ids)
            others = [id for id in ids if id not in refusals]
            return change(stores.queue(name), others) if others else 0

        if self._stores is None:
            return change(self._repository, ids)
        return self._stores.transaction(retry)
