"""Random calls that run one after another, without faults. Each result is compared with the model of the store."""

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

from tests.concurrency.harness.clients import KvClient, QueueClient, TransportClient
from tests.concurrency.harness.history import Call
from tests.concurrency.harness.models import KvModel, Model, QueueModel, TransportModel
from tests.concurrency.harness.workers import outcome_of
from tests.support.backends import Backend, ManualClock

__all__ = ["STORES", "run_sequence"]

STORES: dict[str, tuple[type[Model], Any]] = {
    "transport": (TransportModel, TransportClient),
    "localqueue": (QueueModel, QueueClient),
    "localkv": (KvModel, KvClient),
}

# Exact in binary, so that the clock often shows exactly the time of an expiry.
STEPS = (0, 0.125, 0.5, 1, 2, 30, 700)


class _CheckedCalls:
    """Makes calls as `History` does, and compares each with the model."""

    def __init__(self, model: Model, clock: ManualClock) -> None:
        self._model, self._clock = model, clock
        self.calls: list[Call] = []

    def call(
        self,
        client: str,
        store: str,
        operation: str,
        given: dict[str, Any],
        work: Callable[[], Any],
        shown: Callable[[Any], Any] = lambda _: None,
    ) -> Any:
        now = self._clock.now
        outcome, found, result = "done", None, None
        try:
            result = work()
            found = shown(result)
        except Exception as error:
            outcome, found = outcome_of(error), str(error)
            if outcome != "stale":
                raise
        self.calls.append(Call(client, store, operation, given, now, now, outcome, found))
        self._model.check(self.calls[-1], now)
        return result


def run_sequence(backend: Backend, store: str, seed: int, steps: int = 200) -> None:
    """Run random calls of two clients on an empty store. AssertionError if a result or a row is wrong."""
    random, clock = Random(seed), ManualClock()
    kind, client = STORES[store]
    model = kind()
    model.is_strict = backend.joins
    history = _CheckedCalls(model, clock)
    names = map("m{}".format, count())
    clients = []
    for name in ("one", "two"):
        arguments = [name, getattr(backend, store)(clock=clock, **_arguments(store)), history, random, names.__next__]
        clients.append(client(*arguments, *([lambda: 0] if store == "localkv" else [])))
        clients[-1].is_alone = True
    try:
        for _ in range(steps):
            if random.random() < 0.2:
                _move_clock(clock, model, random, back=store != "localkv")
            else:
                random.choice(clients).step()
                if random.random() < 0.2:
                    for query, rows in model.rows(clock.now).items():
                        assert sorted(backend.sql(store, query)) == rows, query
    except Exception as error:
        lines = (f"{it.began}: {it.client} {it.operation}({it.given}): {it.outcome} {it.found}" for it in history.calls)
        error.add_note(f"sequence {seed} on {store}:\n  " + "\n  ".join([*lines][-30:]))
        raise


def _arguments(store: str) -> dict[str, Any]:
    return {"event_type": str} if store == "transport" else {}


def _move_clock(clock: ManualClock, model: Model, random: Random, *, back: bool) -> None:
    """Move the clock, often to the exact time of an expiry."""
    ahead = sorted(it for it in model.instants() if it > clock.now)
    if ahead and random.random() < 0.4:
        clock.now = ahead[0]
    elif back and random.random() < 0.1:
        clock.advance(-random.choice(STEPS))
    else:
        clock.advance(random.choice(STEPS))
