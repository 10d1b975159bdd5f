"""Topics against Redis and plain NOTIFY: a sync process publishes 100 bytes, and an async process subscribes."""

import asyncio
import multiprocessing
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack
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

NAMES = [f"room{number}" for number in range(1000)]
RATE = 20
"""Entries a second."""

GOALS = {"CPU time of a publish": 2, "latency": 3}
"""For PostgreSQL, against plain NOTIFY."""


class Topics:
    """qstore on an application's engine."""

    def __init__(self, stack, url):
        self.url = url
        self._kv = LocalKvRepository(stack.enter_context(disposed(create_engine(url))))

    def publish(self, name, value):
        self._kv.topic(name, str).publish(value)

    @staticmethod
    async def listen(url, names, receive):
        kv = AsyncLocalKvRepository(create_async_engine(async_url(make_url(url))))

        async def follow(topic):
            async for entry in topic.subscribe(after=await topic.last_id()):
                receive(entry.value)

        await asyncio.gather(*(follow(kv.topic(name, str)) for name in names))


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
            for name in names:
                await driver.add_listener(name, lambda *arguments: receive(arguments[-1]))
            await asyncio.Future()


class Streams:
    """Redis Streams, which a subscriber can also resume. They are only in memory here."""

    def __init__(self, stack, socket):
        self.url = f"unix://{socket}"
        self._client = start_redis(stack, socket)

    def publish(self, name, value):
        self._client.xadd(name, {"value": value}, maxlen=1000)

    @staticmethod
    async def listen(url, names, receive):
        client = import_module("redis.asyncio").from_url(url, decode_responses=True, socket_timeout=None, protocol=2)
        positions = dict.fromkeys(names, f"{time.time() * 1000:.0f}-0")
        while True:
            for name, entries in await client.xread(positions, block=0):
                for id, fields in entries:
                    positions[name] = id
                    receive(fields["value"])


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
            figures["latency to any of 1,000 topics"] = _latencies(contenders, pipes, NAMES, scale)
            idle = _idle_percent(pipes, scale)
        for what, measured in figures.items():
            for name in [name for name in contenders if name != "Redis"]:
                yield slower(f"{what}, {name}", measured, name, "Redis")
            goal = at_most(GOALS[what]) if what in GOALS else None
            yield slower(f"{what}, PostgreSQL", measured, "PostgreSQL", "NOTIFY", goal)
        for name, percent in idle.items():
            yield plain(f"idle subscriber of 1,000 topics, {name}", percent, "% of a core")


def _contenders(stack, directory):
    LocalKvRepository.open(directory).close()
    yield "SQLite", Topics(stack, f"sqlite:///{directory}/localkv.sqlite")
    url = postgres.database().render_as_string(hide_password=False)
    yield "PostgreSQL", Topics(stack, url)
    yield "NOTIFY", Notify(stack, url)
    if mysql.GIVEN_URL:
        yield "MySQL", Topics(stack, mysql.database().render_as_string(hide_password=False))
    yield "Redis", Streams(stack, directory / "redis")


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
        for topic in names:
            _publish(contender, topic)
        pipes[name], other_end = multiprocessing.Pipe()
        arguments = type(contender).listen, contender.url, names, other_end
        process = multiprocessing.get_context("spawn").Process(target=_run_subscriber, args=arguments)
        process.start()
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
            time.sleep(0.6)
            figures[name].append(median(_ask(pipes[name])[1]) * 1e6)
    return figures


def _idle_percent(pipes, scale):
    seconds = scale.of(20)
    time.sleep(3)
    before = {name: _ask(pipe)[0] for name, pipe in pipes.items()}
    time.sleep(seconds)
    return {name: 100 * (_ask(pipe)[0] - before[name]) / seconds for name, pipe in pipes.items()}
