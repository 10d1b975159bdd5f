"""Runs the shop of `qstore demo --web`: its customers and its workers, in threads of this process."""

import itertools
import logging
import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from decimal import Decimal

from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker

from qstore import LockLost, Worker, open_engine, write_session
from qstore.demo import shop

CUSTOMERS = [
    ("ada", "ada@example.org", "GB"),
    ("grace", "grace@example.net", "GB"),
    ("niklaus", "niklaus@example.org", "CH"),
    ("linus", "linus.example.org", "DE"),
    *((name, f"{name}@example.org", "DE") for name in ("emmy", "konrad", "lise", "carl", "hedy", "kurt", "ida")),
    *((name, f"{name}@example.com", "GB") for name in ("alan", "tony", "mary", "george", "karen", "tim", "joan")),
    *((name, f"{name}@example.org", "NL") for name in ("edsger", "guido", "aletta", "bram", "anna", "jan")),
    ("barbara", "barbara@example.net", "NL"),
]
WHOLESALER = ("acme", "buyer@example.com", "DE")

FIRST_ORDERS = 60
"""The orders that are placed at the start."""

REFUNDED_ORDERS = (2, 3, 6)

MOST_WAITING = 500
"""The backlog at which the customers stop ordering, so that a paused queue does not grow without limit."""

HISTORY = 600
"""Seconds for which the workers keep each success."""


class Customers:
    """Places the orders. The customers take turns. Every 25th order of the wholesaler is above the credit limit."""

    def __init__(self) -> None:
        """Begin with an order above the credit limit."""
        self._turns = itertools.cycle([WHOLESALER, *CUSTOMERS])
        self._wholesale = itertools.cycle([shop.CREDIT_LIMIT + 2400, *[Decimal(480)] * 24])

    def order(self, engine: Engine, count: int) -> None:
        """Place the next orders."""
        with write_session(engine) as session:
            for customer in itertools.islice(self._turns, count):
                price = Decimal(random.randrange(500, 10_000)).scaleb(-2)  # noqa: S311  not a secret
                shop.place_order(session, *customer, next(self._wholesale) if customer == WHOLESALER else price)

    def make_requests(self, engine: Engine) -> None:
        """Ask for refunds and for regular statements, and decline a request for a review."""
        with write_session(engine) as session:
            for order_id in REFUNDED_ORDERS:
                shop.refund.send(session, order_id=order_id)
            shop.send_statement.schedule(session, "customer:acme", every=60, arguments={"customer": "acme"})
            shop.send_statement.schedule(
                session, "customer:ada", cron="0 9 1 * *", timezone="Europe/London", arguments={"customer": "ada"}
            )
            review = shop.ask_for_review.options(delay=120).send(session, customer="ada", order_id=2)
            shop.tasks.cancel(session, review)

    def keep_ordering(self, engine: Engine) -> float:
        """Place an order unless a queue is full. Returns the seconds until the next one."""
        queues = (shop.tasks.repository(engine, name) for name in shop.tasks.all_queues)
        if all(queue.count_ready() < MOST_WAITING for queue in queues):
            self.order(engine, 1)
        return random.uniform(0.3, 1.7)  # noqa: S311  not a secret


@contextmanager
def running_shop(path: str) -> Iterator[Engine]:
    """Create the shop's database, and run its customers and two workers until the block ends."""
    with ExitStack() as stack:
        engine = open_engine(path, durability="normal")
        stack.callback(engine.dispose)
        shop.Base.metadata.create_all(engine)
        customers = Customers()
        customers.order(engine, FIRST_ORDERS)
        customers.make_requests(engine)
        with write_session(engine) as session:
            shop.cache_pages(session)
        stack.enter_context(suppress(LockLost))  # a visitor can break the lock, and the machine can be suspended
        stack.enter_context(shop.tasks.stores.localkv(engine).lock("import-prices"))
        logger = logging.getLogger("qstore.worker")
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.CRITICAL)  # the failures are intended, and the dashboard shows them
        for queues, periodic in ((["orders"], [customers.keep_ordering]), (shop.tasks.queues, [])):
            worker = shop.tasks.worker(
                sessionmaker(engine),
                queues=queues,
                concurrency=2,
                periodic=periodic,
                history=HISTORY,
                handle_signals=False,
            )
            stack.enter_context(_in_background(worker))
        yield engine


@contextmanager
def _in_background(worker: Worker) -> Iterator[None]:
    thread = threading.Thread(target=worker.run, name="qstore-demo", daemon=True)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()
