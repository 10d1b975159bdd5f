"""Deletes, replaces or truncates the file of a store while processes use it.

The data is lost. But each call must raise an error of qstore or return a correct result, and no process may write to
the deleted file.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from shutil import copyfile

from tests.concurrency.harness.clock import Times
from tests.concurrency.harness.history import Call, read
from tests.concurrency.harness.sending import sent
from tests.concurrency.harness.supervisor import Supervisor
from tests.concurrency.harness.workers import Plan
from tests.support.made_files import made

__all__ = ["DAMAGE", "damage_file"]

PROCESSES = 2
STORES = ("transport", "localqueue", "localkv")
CALL_TIME = 0.1
"""The time in seconds after which no call is running that has started before the file was deleted."""


def _delete(path: Path, _: Random) -> None:
    path.unlink()


def _replace(path: Path, _: Random) -> None:
    another = path.with_name("another")
    copyfile(made(path.stem), another)
    another.rename(path)


def _truncate(path: Path, random: Random) -> None:
    """Truncate the database or its WAL. Truncating the -shm file would crash every process that reads it."""
    cut = random.choice((path, Path(f"{path}-wal")))
    if cut.exists():
        os.truncate(cut, random.choice((0, cut.stat().st_size // 2)))


DAMAGE: dict[str, Callable[[Path, Random], None]] = {"deleted": _delete, "replaced": _replace, "cut": _truncate}


def damage_file(plan: Plan, times: Times, random: Random, damage: str) -> tuple[list[str], Counter[str]]:
    """Damage the file of a store while processes use it. Return the violations, and how many calls followed."""
    store = random.choice(STORES)
    plan = plan._replace(ends=time.monotonic() + 6, steps=0)
    supervisor = Supervisor(plan, times, random, None, None, forking=False)
    try:
        for _ in range(PROCESSES):
            supervisor.start(at_once=False)
        supervisor.go()
        while not _in_use(plan, store) and time.monotonic() < plan.ends:
            time.sleep(0.05)
        if time.monotonic() < plan.ends:
            DAMAGE[damage](plan.place.directory / f"{store}.sqlite", random)
        damaged_at = time.monotonic()
        supervisor.finish()
    finally:
        supervisor.close()
    calls = read(plan.notes.glob("w*.history"), supervisor.ended, 0.1)
    wrong = [*supervisor.faults, *_errors_of_other_stores(calls, store)]
    after = [call for call in calls if call.store == store and call.began > damaged_at + CALL_TIME]
    if damage == "cut":
        wrong += _wrong_results(calls, store)
    else:
        wrong += [f"call succeeded without its file: {damage}, {call}" for call in after if call.outcome != "refused"]
    return wrong, Counter({f"file {damage}": 1, "calls after the file was damaged": len(after)})


def _in_use(plan: Plan, store: str) -> bool:
    """Return whether all processes have opened and used the store."""
    histories = [read([path]) for path in plan.notes.glob("w*.history")]
    return len(histories) == PROCESSES and all(sum(it.store == store for it in each) > 20 for each in histories)


def _errors_of_other_stores(calls: list[Call], store: str) -> Iterator[str]:
    """Return errors of the other stores, which must not be affected."""
    for call in calls:
        if call.store not in ("", store) and call.outcome not in ("done", "stale", "busy"):
            yield f"error of another store: {call}"


def _wrong_results(calls: list[Call], store: str) -> Iterator[str]:
    """Return delivered messages and values that were never written."""
    ours = [call for call in calls if call.store == store]
    if store == "transport":
        brought = [
            (call, [tuple(it[:2]) for it in call.given["messages"]]) for call in ours if "messages" in call.given
        ]
        delivered = [
            (it.found[0], tuple(it.found[1:3])) for it in ours if it.operation == "claim" and it.done and it.found
        ]
    elif store == "localqueue":
        brought = [(call, [(it,) for it in call.given["payloads"]]) for call in ours if "payloads" in call.given]
        delivered = [
            (it[0], (it[3],)) for call in ours if call.operation == "receive" and call.done for it in call.found
        ]
    else:
        values = {call.given.get("value") for call in ours}
        yield from (
            f"unknown value: {call}"
            for call in ours
            if call.operation == "get" and call.found is not None and call.done and call.found not in values
        )
        return
    # Ids may be reused, because the row that had the highest id is lost.
    yield from (fault for fault in sent(brought, delivered)[1] if fault.startswith("unknown message"))
