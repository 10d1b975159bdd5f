"""Applications with what 0.2.0 has added: tasks, named queues, the activity store and `localkv.v2`."""

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from decimal import Decimal
from typing import Any
from uuid import UUID

from sqlalchemy import Engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.releases.in_process import succeed
from tests.releases.stored.application import REPOSITORIES, Application
from tests.releases.stored.contents import DAY, expect

ACTIVITY = {
    "attempts": "queue message_id group_id kind attempt outcome worker_id started_at error traceback",
    "totals": "minute queue kind succeeded failed",
    "pauses": "queue reason paused_at",
}
"""The keys of `view.activity` whose values no upgrade and no import may change."""


class WithActivity(Application):
    """Its rows are those of the activity store. `use` shows whether the other stores are whole."""

    def rows(self) -> dict[str, list[str]]:
        with qstore.open_view(self.place()) as view:
            return {
                table: [" ".join(str(row[key]) for key in keys.split()) for row in getattr(view.activity, table)()]
                for table, keys in ACTIVITY.items()
            }

    def upgrade(self) -> None:
        succeed("migrate", "upgrade", self.place())

    def check(self) -> None:
        succeed("migrate", "check", self.place())

    def fill_keys(self, kv: Any) -> dict[str, Any]:
        kv.put_many({"page:1": b"1", "page:2": b"2"})
        return {"cursor": kv.scan_prefix("page:", limit=1).next_cursor, "token": kv.get_entry("page:1").version}

    def use_keys(self, kv: Any, stored: dict[str, Any]) -> None:
        rest = kv.scan_prefix("page:", cursor=stored["cursor"]).items
        expect("the keys after the release's cursor", dict(rest), {"page:2": b"2"})
        if self.way.kv_format == "localkv.v2":
            written = [kv.put("page:1", b"3", if_version=stored["token"]) for _ in range(2)]
            expect("two writes with the release's token", written, [True, False])
        kv.delete("page:1")
        kv.delete("page:2")


class NamedQueues(WithActivity):
    """Opens its queues by name. The queue `mails` has a dead letter with its history, and is paused."""

    def start(self) -> None:
        with self.repositories():
            pass

    def opened(self, store: str, **options: Any) -> Any:
        return REPOSITORIES[store].open(self.place() + "/" * (not self.url), durability="normal", **options)

    @contextmanager
    def repositories(self) -> Iterator[dict[str, Any]]:
        options = {"transport": {"name": "events"}, "localqueue": {"name": "texts"}}
        options["localkv"] = {"format": self.way.kv_format}
        with ExitStack() as closing:
            yield {store: closing.enter_context(self.opened(store, **each)) for store, each in options.items()}

    def fill(self) -> dict[str, Any]:
        if self.url:
            succeed("migrate", "upgrade", self.place(), "--store", "activity")
        with self.opened("localqueue", name="mails") as mails, self.opened("localkv") as kv:
            mails.send("no address")
            qstore.Worker(mails, lambda _: 1 / 0, max_attempts=1).drain()
            mails.pause("a reason")
            return super().fill() | {"keys": self.fill_keys(kv)}

    def use(self, stored: dict[str, Any]) -> None:
        with self.opened("localqueue", name="mails") as mails, self.opened("localkv") as kv:
            self.use_keys(kv, stored["keys"])
            worker = qstore.Worker(mails, lambda _: None)
            steps = [mails.redrive(), worker.drain(), mails.resume(), worker.drain()]
            expect("redrive, drain, resume and drain", steps, [1, 0, True, 1])
        super().use(stored)


class Shop(WithActivity):
    """Has calls of tasks in each state, unique keys, and a schedule that has missed a tick."""

    engine: Engine

    def mount(self) -> Any:
        self.calls: list[tuple[str, Any]] = []
        self.is_broken = False
        self.tasks = tasks = qstore.Tasks(
            self.metadata, queues=["default", "reports"], ordered_queues=["orders"], formats=[self.way.kv_format]
        )

        @tasks.task(retry_delay=DAY)
        def note(text: str) -> None:
            self.calls.append((text, qstore.current_message()))
            if self.is_broken and text != "done":
                raise qstore.Reject("zäh 🦆") if text == "dead" else OSError("no server")

        @tasks.task(queue="orders", group="customer", retry_delay=DAY)
        def order(session: Session, customer: str, text: str) -> None:
            note(text)

        @tasks.task
        def charge(amount: Decimal, card: UUID) -> None:
            note(f"{amount!r} from {card.int}")

        @tasks.task(queue="reports", cron="0 0 1 7 *", timezone="Europe/Berlin")
        def report() -> None:
            note("tick")

        self.note, self.order, self.charge = note, order, charge
        return tasks.stores

    def queue(self, name: str) -> Any:
        return (self.mounted.transport if name == "orders" else self.mounted.localqueue)(self.engine, name=name)

    def drain(self) -> list[tuple[str, int]]:
        self.calls.clear()
        self.tasks.worker(sessionmaker(self.engine)).drain()
        return sorted((text, message.attempt) for text, message in self.calls)

    def run_until(self, condition: Callable[[], object]) -> None:
        """Run a worker, because `drain` sends no ticks."""
        worker, end = self.tasks.worker(sessionmaker(self.engine), queues=["reports"]), time.monotonic() + 60
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(worker.run)
            while not wait([running], timeout=0.05).done:
                if condition() or time.monotonic() > end:
                    worker.stop()
            running.result()

    def send_unique(self) -> list[bool]:
        senders = self.note.options(unique="a:b"), self.note.options(unique="k" * 500, unique_for=DAY)
        return [sender.send(self.engine, "unique").is_new for sender in senders]

    def fill(self) -> dict[str, Any]:
        engine, kv, key = self.engine, self.mounted.localkv(self.engine), "qstore:schedule:report"
        self.run_until(lambda: kv.exists(key))
        schedule = json.loads(kv.get(key) or b"")
        schedule["first_seen"] = dict.fromkeys(schedule["first_seen"], "2020-01-01T00:00:00Z")
        kv.put(key, json.dumps(schedule).encode())

        self.is_broken = True
        failed, *_ = [self.note.send(engine, text).id for text in ("failed", "dead", "done")]
        first, _ = [self.order.send(engine, "ada", text).id for text in ("first", "second")]
        self.drain()
        self.is_broken = False
        delayed = self.note.options(delay=DAY).send(engine, "delayed").id
        self.charge.options(headers={"request": "r-81"}).send(engine, Decimal("9.90"), UUID(int=17))
        self.send_unique()
        self.note.options(queue="reports").send(engine, "paused")
        self.queue("reports").pause("a reason")
        return {"held": [["default", failed], ["default", delayed], ["orders", first]], "keys": self.fill_keys(kv)}

    def use(self, stored: dict[str, Any]) -> None:
        expect("which unique calls are new", self.send_unique(), [False, False])
        expect("the waiting calls", self.drain(), [("Decimal('9.90') from 17", 1), ("unique", 1), ("unique", 1)])
        expect("their headers", dict(self.calls[0][1].headers), {"request": "r-81"})
        expect("release", [self.queue(name).release(id) for name, id in stored["held"]], [True] * 3)
        expect("redrive and resume", (self.queue("default").redrive(), self.queue("reports").resume()), (1, True))
        held = [("dead", 1), ("delayed", 1), ("failed", 2), ("first", 2), ("paused", 1), ("second", 1)]
        expect("the held calls", self.drain(), held)
        expect("the order of a group", [text for text, message in self.calls if message.group], ["first", "second"])
        expect("which unique calls are new after they have run", self.send_unique(), [True, False])
        self.calls.clear()
        self.run_until(lambda: self.calls)
        expect("the missed tick", [text for text, _ in self.calls], ["tick"])
        self.use_keys(self.mounted.localkv(self.engine), stored["keys"])
