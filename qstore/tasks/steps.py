"""Runs the steps, sleeps and waits of a task, or replays them from their checkpoints."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any

from sqlalchemy.orm import Session
from typing_extensions import override

from qstore.backends.zope import current_transaction, transaction_manager
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.signals import Signals, deliver_kept
from qstore.calls.steps import BEGUN, Checkpoint, Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores
from qstore.commit_writes import write_pending
from qstore.errors import InvalidInput, PayloadTooLarge, QstoreError, short_repr
from qstore.localqueue.repository import LARGEST_PAYLOAD
from qstore.repository import Join, awaiting
from qstore.tasks.current import CurrentMessage
from qstore.tasks.parameters import Parameters
from qstore.validation import check_text
from qstore.worker.delivery import Write
from qstore.worker.outcomes import Interrupted, Reject
from qstore.worker.sessions.base import follower_of, has_uncommitted_changes
from qstore.worker.sessions.ordinary import OrdinarySession

MOST_STEPS = 10_000

LONGEST_NAME = 500


class NoSignal(Reject, QstoreError):
    """The timeout of `steps.wait` has passed. Unless the task catches this, its call becomes a dead letter."""


class UnfitTask(Reject, QstoreError):
    """A task cannot have steps as it is defined. No retry cures this, so its call becomes a dead letter."""


class Park(Interrupted):
    """Ends a delivery, and parks its call for at most some seconds. `then` runs in the same transaction."""

    def __init__(
        self,
        stores: CallStores,
        call: StoredCall,
        reason: ParkedCall,
        seconds: float,
        then: Callable[[CallStores], object] | None = None,
    ) -> None:
        super().__init__(f"the call waits for {reason.waits_for}")
        self.delay = self._seconds = seconds
        self._stores, self._call, self._reason, self._then = stores, call, reason, then

    @override
    def write(self, join: Join) -> None:
        stores = self._stores.joined(join)
        Parked(stores).park(self._call.queue, [self._call.id], self._reason, self._seconds)
        if self._then is not None:
            self._then(stores)


class StepLog:
    """The steps of one run. Each method is sync: an async task calls it in a greenlet."""

    def __init__(
        self,
        call: StoredCall,
        message: CurrentMessage,
        session: Session,
        stores: CallStores,
        commit_in_test: Callable[[], None] | None,
    ) -> None:
        self._call, self._message, self._session, self._id = call, message, session, (call.queue, call.id)
        self._stores = stores
        """The stores of the worker, or of the session of `tasks.drain`."""
        self._commit_in_test = commit_in_test
        """None in a worker."""
        self._kept: dict[str, Checkpoint] | None = None
        self._seen: set[str] = set()
        self._current: str | None = None
        self._now = 0.0
        """The store's time when it was last read."""

    def run(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        """Return the kept result of a step, or call it and keep its result."""
        result = Parameters.of_result(function)
        with self._step(name, "step") as kept:
            step = kept
            if step is None:
                self._message.raise_if_stopped()
                if self._call.deadline is not None and not self._load():
                    self._keep(BEGUN)
                try:
                    step = self._keep(Checkpoint(name, "step", _encode(name, result, call())))
                except BaseException:
                    self._roll_back()
                    raise
        return result.decode_result((step.result or "").encode())

    def sleep(self, name: str, seconds: float) -> None:
        """Raise Park until a time has passed since the first run came here."""
        with self._step(name, "sleep") as kept:
            step = kept
            if self._commit_in_test is not None:
                return
            if step is None or (step.until or 0) > self._now:
                self._read_time()
                step = step or self._keep(Checkpoint(name, "sleep", until=self._now + seconds))
            if (until := step.until or 0) > self._now:
                waits_for = (
                    f"the end of its sleep {short_repr(name)}, at {datetime.fromtimestamp(until, UTC):%F %T} UTC"
                )
                raise self._park(ParkedCall(self._message.kind, "sleep", "", waits_for), until)

    def wait(self, name: str, signal: str, timeout: float) -> Any:
        """Return the value of a signal. Raise Park until there is one, and NoSignal after the timeout."""
        with self._step(name, "waiting", "signal", "no signal") as kept:
            step = kept
            if step is None or step.kind == "waiting":
                self._read_time()
                until = self._now + timeout if step is None else step.until or 0
                value = Signals(self._stores).get(signal)
                if value is not None:
                    step = self._keep(Checkpoint(name, "signal", value, until))
                elif until <= self._now:
                    step = self._keep(Checkpoint(name, "no signal", until=until))
                else:
                    if step is None:
                        self._keep(Checkpoint(name, "waiting", until=until))
                    waits_for = f"the signal {short_repr(signal)}, until {datetime.fromtimestamp(until, UTC):%F %T} UTC"
                    raise self._park(ParkedCall(self._message.kind, "signal", signal, waits_for), until)
        if step.result is None:
            raise NoSignal(f"the signal {short_repr(signal)} has not come before the timeout of {short_repr(name)}")
        return json.loads(step.result)

    @contextmanager
    def _step(self, name: str, *kinds: str) -> Iterator[Checkpoint | None]:
        """Check that a step can begin. Yields what is kept under its name."""
        check_text("name", name, at_most=LONGEST_NAME)
        if self._current is not None:
            found = f"{short_repr(name)} begins inside or beside {short_repr(self._current)}"
            raise QstoreError(f"steps run one after the other, but {found}. Send a task for work that runs beside it")
        if name in self._seen:
            raise QstoreError(
                f"the step {short_repr(name)} comes twice in one run. In a loop, put a number in its name"
            )
        self._current = name
        try:
            if has_uncommitted_changes(self._session):
                found = f"the step {short_repr(name)} begins with uncommitted changes, which each run would repeat"
                raise QstoreError(f"{found}. Make them inside a step, or after the last one")
            kept = self._load()
            if name not in kept and len(kept) - (BEGUN.name in kept) >= MOST_STEPS:
                raise Reject(
                    f"a call can have {MOST_STEPS:,} steps. Do more in each, or send another call for the rest"
                )
            self._seen.add(name)
            yield kept[name] if name in kept and kept[name].kind in kinds else None
        finally:
            self._current = None

    def _load(self) -> dict[str, Checkpoint]:
        if self._kept is None:
            self._commit()  # a step can be slow, and must not hold a connection
            self._stores.activity.require_calls()
            self._kept = {each.name: each for each in Steps(self._stores).of_call(*self._id)}
        return self._kept

    def _keep(self, step: Checkpoint) -> Checkpoint:
        def write(join: Join) -> None:
            Steps(self._stores.joined(join)).save(*self._id, step)

        self._commit(write)
        self._load()[step.name] = step
        return step

    def _read_time(self) -> None:
        self._commit()  # the pool can have only the session's connection
        self._now = self._stores.now()

    def _park(self, reason: ParkedCall, until: float) -> Park:
        then = partial(deliver_kept, name=reason.key) if reason.reason == "signal" else None
        return Park(self._stores, self._call, reason, until - self._now + 0.001, then)

    def _commit(self, write: Write | None = None) -> None:
        """Commit the session, together with a write."""
        if isinstance(followed := follower_of(self._session), OrdinarySession):
            followed.commit_with(write)
        elif self._commit_in_test is not None:
            write_pending(self._session)
            self._commit_in_test()  # first, because it restores the test's role
            if write is not None:
                write(awaiting)
                self._commit_in_test()

    def _roll_back(self) -> None:
        """If zope.sqlalchemy manages the session, only its manager may end the transaction."""
        if (manager := transaction_manager(self._session)) is None:
            self._session.rollback()
        elif current_transaction(manager) is not None:
            manager.abort()
            if manager.explicit:
                manager.begin()


def _encode(name: str, result: Parameters, value: object) -> str:
    try:
        if len(encoded := result.encode_result(value)) > LARGEST_PAYLOAD:
            raise PayloadTooLarge("return", size=len(encoded), limit=LARGEST_PAYLOAD)
    except InvalidInput as error:
        raise Reject(f"the result of the step {short_repr(name)} cannot be stored: {error}") from error
    return encoded.decode()
