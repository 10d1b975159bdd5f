"""Topics against Redis and plain NOTIFY: a sync process publishes 100 bytes, and an async process subscribes."""

import asyncio
import multiprocessing
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from statistics import median

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalKvRepository, LocalKvRepository
from tests.benchmarks.keys import start_redis
from tests.benchmarks.lines import Line, at_most, missing, plain, slower
from tests.benchmarks.measuring import Figures, Scale
from tests.support import mysql, postgres
from tests.support.databases import async_url
from tests.support.situations import disposed

NAMES = [f"room{number}" for number in range(5000)]
KEEP_ALIVE = 15
RATE = 20
"""Entries a second."""

GOALS = {"CPU time of a publish": 2, "latency": 3}
"""For PostgreSQL, against plain NOTIFY."""


class Topics:
    """qstore on an application's engine."""

    def __init__(self, stack, url):
        self.url = url
        self._engine = stack.enter_context(disposed(create_engine(url)))
        self._kv = LocalKvRepository(self._engine)

    def publish(self, name, value):
        self._kv.topic(name, str).publish(value)

    def fill(self, names):
        """Give each topic an entry."""
        with self._engine.begin() as connection:
            for name in names:
                self._kv.within(connection).topic(name, str).publish("0")

    @staticmethod
    async def listen(url, names, receive):
        kv = AsyncLocalKvRepository(create_async_engine(async_url(make_url(url))))

        async def page(name):
            topic = kv.topic(name, str)
            async for entry in topic.subscribe(after=await topic.last_id(), keep_alive=KEEP_ALIVE):
                if entry is not None:
                    receive(entry.value)

        await _open_pages(page, names)


class Notify:
    """PostgreSQL's NOTIFY through SQLAlchemy, which stores nothing."""

    def __init__(self, stack, url):
        self.url = url
        self._engine = stack.enter_context(disposed(create_engine(url, isolation_level="AUTOCOMMIT")))

    def publish(self, name, value):
        with self._engine.connect() as connection:
            connection.execute(text("SELECT pg_notify(:name, :value)"), {"name": name, "value": value})

    @staticmethod
    async def listen(url, names, receive):
        async with create_async_engine(make_url(url).set(drivername="postgresql+asyncpg")).connect() as connection:
            driver = (await connection.get_raw_connection()).driver_connection
            assert driver is not None
            inboxes = {name: asyncio.Queue() for name in names}
            for name in names:
                await driver.add_listener(name, lambda _, __, channel, value: inboxes[channel].put_nowait(value))
            await _open_pages(lambda name: _read_inbox(inboxes[name], receive), names)


class PubSub:
    """The channels of Redis, which store nothing."""

    def __init__(self, stack, socket):
        self.url = f"unix://{socket}"
        self._client = start_redis(stack, socket)

    def publish(self, name, value):
        self._client.publish(name, value)

    @staticmethod
    async def listen(url, names, receive):
        client = import_module("redis.asyncio").from_url(url, decode_responses=True, socket_timeout=None, protocol=2)
        inboxes = {name: asyncio.Queue() for name in names}
        channels = client.pubsub(ignore_subscribe_messages=True)
        await channels.subscribe(*names)
        async with asyncio.TaskGroup() as group:
            group.create_task(_open_pages(lambda name: _read_inbox(inboxes[name], receive), names))
            async for message in channels.listen():
                inboxes[message["channel"]].put_nowait(message["data"])


async def _open_pages(page, names):
    """Start the pages within one interval, so that their keep-alives are spread."""

    async def open_later(number, name):
        await asyncio.sleep(KEEP_ALIVE * number / len(names))
        await page(name)

    await asyncio.gather(*(open_later(number, name) for number, name in enumerate(names)))


async def _read_inbox(inbox, receive):
    while True:
        with suppress(TimeoutError):
            receive(await asyncio.wait_for(inbox.get(), KEEP_ALIVE))


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    if not shutil.which("redis-server"):
        yield missing("topics", "Redis", "there is no redis-server on PATH")
        return
    with ExitStack() as stack:
        stack.callback(postgres.stop)
        stack.callback(mysql.stop)
        contenders = dict(_contenders(stack, directory))
        figures: dict[str, Figures] = {"CPU time of a publish": _publishing(contenders, scale)}
        with ExitStack() as subscribers:
            pipes = _subscribe(subscribers, contenders, NAMES[:1])
            figures["latency"] = _latencies(contenders, pipes, NAMES[:1], scale)
        with ExitStack() as subscribers:
            pipes = _subscribe(subscribers, contenders, NAMES)
            figures["latency to any of 5,000 pages"] = _latencies(contenders, pipes, NAMES, scale)
            idle = _idle_percent(pipes, scale)
        for what, measured in figures.items():
            for name in [name for name in contenders if name != "Redis"]:
                yield slower(f"{what}, {name}", measured, name, "Redis")
            goal = at_most(GOALS[what]) if what in GOALS else None
            yield slower(f"{what}, PostgreSQL", measured, "PostgreSQL", "NOTIFY", goal)
        for name, percent in idle.items():
            yield plain(f"5,000 idle pages, {name}", percent, "% of a core")


def _contenders(stack, directory):
    LocalKvRepository.open(directory).close()
    yield "SQLite", Topics(stack, f"sqlite:///{directory}/localkv.sqlite")
    url = postgres.database().render_as_string(hide_password=False)
    yield "PostgreSQL", Topics(stack, url)
    yield "NOTIFY", Notify(stack, url)
    if mysql.GIVEN_URL:
        yield "MySQL", Topics(stack, mysql.database().render_as_string(hide_password=False))
    yield "Redis", PubSub(stack, directory / "redis")


def _publish(contender, name):
    contender.publish(name, f"{time.time():<100}")


def _publishing(contenders, scale):
    """Return the publisher's CPU time in microseconds, for each round."""
    figures = {name: [] for name in contenders}
    for _ in range(scale.of(25)):
        for name, contender in contenders.items():
            began = time.process_time()
            for _ in range(100):
                _publish(contender, "without subscribers")
            figures[name].append((time.process_time() - began) / 100 * 1e6)
    return figures


def _subscribe(stack, contenders, names):
    """Start a subscriber for each contender, and return their pipes."""
    pipes = {}
    for name, contender in contenders.items():
        if isinstance(contender, Topics):
            contender.fill(names)
        pipes[name], other_end = multiprocessing.Pipe()
        arguments = type(contender).listen, contender.url, names, other_end
        process = multiprocessing.get_context("spawn").Process(target=_run_subscriber, args=arguments)
        process.start()
        other_end.close()  # otherwise `_ask` would wait for ever after the subscriber has failed
        stack.callback(process.join)
        stack.callback(process.kill)
        while not _ask(pipes[name])[1]:
            _publish(contender, names[-1])
            time.sleep(0.2)
    time.sleep(6)  # until the first polls are over
    return pipes


def _run_subscriber(listen, url, names, pipe):
    """Answer each request with the CPU time, and with the latencies since the last request."""
    latencies = []

    def answer():
        pipe.recv()
        pipe.send((time.process_time(), latencies))
        latencies.clear()

    async def run():
        asyncio.get_running_loop().add_reader(pipe.fileno(), answer)
        await listen(url, names, lambda value: latencies.append(time.time() - float(value)))

    asyncio.run(run())


def _ask(pipe):
    pipe.send(None)
    return pipe.recv()


def _latencies(contenders, pipes, names, scale):
    """Return the median time from the start of a publish to the subscriber, in microseconds, for each round."""
    figures = {name: [] for name in contenders}
    for _ in range(scale.of(7, 3)):
        for name, contender in contenders.items():
            _ask(pipes[name])
            for _ in range(RATE):
                time.sleep(random.uniform(0, 2 / RATE))
                _publish(contender, random.choice(names))
            time.sleep(0.6 if len(names) == 1 else 1.5)
            figures[name].append(median(_ask(pipes[name])[1]) * 1e6)
    return figures


def _idle_percent(pipes, scale):
    seconds = scale.of(2 * KEEP_ALIVE)
    time.sleep(3)
    before = {name: _ask(pipe)[0] for name, pipe in pipes.items()}
    time.sleep(seconds)
    return {name: 100 * (_ask(pipe)[0] - before[name]) / seconds for name, pipe in pipes.items()}
