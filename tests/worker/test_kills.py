"""Workers that are killed, stopped, and disturbed by their own handlers: each message takes effect exactly once."""

import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest

from qstore import Event, StoreBusy
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, on_mysql, on_postgresql
from tests.support.seeds import seed_of
from tests.support.shop import Shop, shop_on
from tests.support.systems import only_unix
from tests.worker.killed_workers import (
    KILLERS,
    KINDS,
    SIGNALS,
    Step,
    check,
    check_attempts,
    check_deliveries,
    managed,
    marking_tasks,
    wait_until_empty,
    work_beside,
    work_until_deployment,
    work_with_real_commits,
    work_without_session,
)

random = Random(seed_of(0))

pytestmark = [pytest.mark.slow, only_unix("SIGSTOP")]


@pytest.fixture(
    params=[
        "sqlite",
        exhaustive("async sqlite"),
        exhaustive(POSTGRESQL),
        on_postgresql("async postgresql"),
        MYSQL,
        exhaustive(on_mysql("async mysql")),
    ]
)
def killed_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    with shop_on(
        request.param.removeprefix("async "), tmp_path, "transport", awaited=request.param.startswith("async")
    ) as shop:
        yield shop


def publish(shop: Shop, kinds: tuple[str, ...]) -> dict[int, str]:
    """Publish a message of each kind, to one of 20 groups."""
    messages = [(f"group {random.randrange(20)}", Event(kind=kind)) for kind in kinds]
    while True:
        with suppress(StoreBusy):  # a worker that is stopped or hangs can hold the write lock for seconds
            return dict(zip(shop.queue.publish_many(messages), kinds, strict=True))


def disturb(shop: Shop, signals: list[signal.Signals]) -> None:
    shop.add_activity()
    kinds = publish(shop, (*KINDS, *KILLERS))
    with managed(shop, 2) as manager:
        for number in signals:
            kinds |= publish(shop, tuple(random.choices(KINDS, k=5)))
            manager.disturb(number)
        wait_until_empty(shop, manager)
        kinds |= publish(shop, KINDS * 3)
        manager.stop()
        assert shop.leased() == 0
    with managed(shop, 1) as manager:
        wait_until_empty(shop, manager)
    check(shop, kinds, signals=len(signals))
    check_attempts(shop)


@pytest.mark.exhaustive_if(killed_shop="mysql")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("signals", ["each once", exhaustive("200 at random")])
def test_each_message_takes_effect_once_although_workers_are_killed(killed_shop: Shop, signals: str) -> None:
    if signals == "each once":
        disturb(killed_shop, list(SIGNALS))
    else:
        disturb(killed_shop, random.choices(SIGNALS, weights=(4, 2, 2, 1), k=200))


def test_with_real_commits_no_worker_commits_after_it_has_lost_its_message(killed_shop: Shop) -> None:
    """And the last transaction takes effect once."""
    killed_shop.add_activity()
    Step.metadata.create_all(killed_shop.engine)
    kinds: dict[int, str] = {}
    with managed(killed_shop, 2, work_with_real_commits) as manager:
        for number in (signal.SIGSTOP, *SIGNALS):
            kinds |= publish(killed_shop, ("quick", "quick", "commit and fail") * 8)
            manager.disturb(number)
        wait_until_empty(killed_shop, manager)
    check(killed_shop, kinds)
    check_attempts(killed_shop)
    steps = killed_shop.rows("SELECT message, attempt FROM steps ORDER BY message, id")
    assert steps == sorted(steps)


@pytest.mark.exhaustive_if(killed_shop=["async postgresql", "mysql"])
def test_no_task_without_a_session_is_lost_although_workers_are_killed(killed_shop: Shop, tmp_path: Path) -> None:
    stores, marks = marking_tasks().stores, tmp_path / "marks"
    assert stores.naming.metadata is not None
    stores.naming.metadata.create_all(killed_shop.engine)
    queue = stores.localqueue(killed_shop.engine, name="default")
    ids = queue.send_many({"kind": "mark", "data": {"number": number}} for number in range(3000))
    with managed(killed_shop, 2, partial(work_without_session, marks)) as manager:
        for number in (signal.SIGKILL, *SIGNALS):
            manager.disturb(number)
        while queue.peek(limit=1):
            manager.replace_ended()
            time.sleep(0.05)
    assert set(map(int, marks.read_text().split())) == set(range(3000))
    successes = killed_shop.rows("SELECT message_id FROM marks_activity_attempts WHERE outcome = 'succeeded'")
    assert sorted(id for (id,) in successes) == ids


@pytest.mark.exhaustive_if(killed_shop="mysql")
def test_message_that_kills_its_process_becomes_a_dead_letter_and_those_beside_it_do_not(killed_shop: Shop) -> None:
    """Its group continues."""
    messages = [("a", "killer"), ("a", "quick"), ("b", "slow"), ("c", "slow"), ("d", "slow")]
    killer, *healthy = killed_shop.queue.publish_many([(group, Event(kind=kind)) for group, kind in messages])
    with managed(killed_shop, 1, work_beside) as manager:
        wait_until_empty(killed_shop, manager)
    assert killed_shop.effects() == healthy
    assert killed_shop.rows("SELECT seq FROM qstore_transport_dead_letters") == [(killer,)]
    [(_, reason)] = killed_shop.dead_letters()
    assert "crashes" in reason


@pytest.mark.exhaustive_if(killed_shop=["async postgresql", "mysql"])
def test_deployments_under_load_lose_no_message(killed_shop: Shop, tmp_path: Path) -> None:
    """Only messages that a shutdown returned are delivered again."""
    kinds: dict[int, str] = {}
    log = tmp_path / "deliveries.log"
    worker = partial(work_until_deployment, log)
    for _ in range(5):
        kinds |= publish(killed_shop, ("quick", "slow") * 20)
        with managed(killed_shop, 2, worker) as manager:
            time.sleep(0.3)
            manager.stop()
            assert killed_shop.leased() == 0
    with managed(killed_shop, 1, worker) as manager:
        wait_until_empty(killed_shop, manager)
        manager.stop()
    check(killed_shop, kinds)
    check_deliveries(log, kinds)
