"""`tasks.signal`: stores a value under a name, and wakes the calls that wait for it."""

from __future__ import annotations

from collections.abc import Coroutine
from datetime import timedelta
from typing import Any, cast, overload

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.localqueue.repository import LARGEST_PAYLOAD
from qstore.serialization import dump_json
from qstore.tasks.parking import Stores
from qstore.tasks.sending import check_bind, in_transaction
from qstore.validation import Seconds, check_text, seconds

KEEP = timedelta(days=7)

LONGEST_NAME = 500


class Signalling:
    """The part of `Tasks` that sends signals."""

    @overload
    def signal(self, bind: Bind, name: str, value: Any = None, keep: Seconds = KEEP) -> bool: ...
    @overload
    def signal(
        self, bind: AsyncBind, name: str, value: Any = None, keep: Seconds = KEEP
    ) -> Coroutine[Any, Any, bool]: ...
    def signal(self, bind: Any, name: str, value: Any = None, keep: Seconds = KEEP) -> Any:
        """Store a JSON value for `steps.wait`, and wake the calls that wait for it. The bind decides who commits.

        It is kept for `keep` seconds, so it can come before the wait. During this time, another signal of this name
        changes nothing, and returns False.
        """
        check_bind(bind)
        name, kept_for = check_text("name", name, at_most=LONGEST_NAME), seconds("keep", keep, above_zero=True)
        stored = dump_json("value", value, at_most=LARGEST_PAYLOAD)

        def write(transaction: Any) -> bool:
            stores = Stores.on(cast("Any", self), transaction)
            stores.queue(stores.tasks.all_queues[0])._begin_writing()
            stores.activity.require_calls()
            if is_new := stores.parked.add_signal(name, stored, kept_for):
                stores.wake(stores.parked.asleep("signal", name))
            return is_new

        return in_transaction(bind, write)
