"""The localkv against other stores of keys, with one client. No contender waits for the disk."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

from sqlalchemy import create_engine

from qstore import LocalKvRepository
from tests.benchmarks.lines import Line, at_most, missing, slower
from tests.benchmarks.measuring import Scale, interleaved
from tests.support import mysql, postgres
from tests.support.conditions import wait_until
from tests.support.situations import disposed

VALUE = b"v" * 200
KEYS = [f"user:{number}" for number in range(200)]

COMPARISONS: list[tuple[str, str, dict[str, float]]] = [
    ("SQLite, opened", "diskcache", {}),
    ("PostgreSQL, opened", "Redis", {}),
    ("PostgreSQL, engine", "Django", {"get": 0.9}),
    ("MySQL, opened", "Redis", {"put": 5, "get": 3.5, "increment": 10}),
    ("MySQL, engine", "Redis", {}),
]
"""A localkv, its baseline, and the goals for their ratios."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    with ExitStack() as stack:
        stack.callback(postgres.stop)
        stack.callback(mysql.stop)
        contenders = dict(_contenders(stack, directory))
        for operation in ("put", "get", "increment"):
            work = {name: _for_each_key(calls[operation]) for name, calls in contenders.items()}
            figures = interleaved(work, scale, times=len(KEYS), least=scale.of(9))
            for ours, baseline, goals in COMPARISONS:
                if ours in figures and baseline in figures:
                    goal = at_most(goals[operation]) if operation in goals else None
                    yield slower(f"{operation}, {ours}", figures, ours, baseline, goal)
                else:
                    yield missing(f"{operation}, {ours}", baseline, "a server is missing")
        yield _lock_line(scale)


def _lock_line(scale: Scale) -> Line:
    """Compare the client's CPU time for taking and releasing a free lock with that of a `put`."""
    url = postgres.database()
    LocalKvRepository.open(url).close()
    with disposed(create_engine(url)) as engine:
        kv = LocalKvRepository(engine)

        def lock(key):
            with kv.lock(key):
                pass

        calls = {"lock": lock, "put": _of_localkv(kv)["put"]}
        figures: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(scale.of(15)):
            for name, call in calls.items():
                began = time.process_time()
                _for_each_key(call)(len(KEYS))
                figures[name].append((time.process_time() - began) / len(KEYS) * 1e6)
    return slower("free lock, PostgreSQL, engine, client's CPU", figures, "lock", "put", at_most(4))


def _for_each_key(call):
    return lambda times: [call(key) for key in KEYS[:times]]


def _contenders(stack, directory):
    yield "SQLite, opened", _of_localkv(stack.enter_context(LocalKvRepository.open(directory, durability="normal")))
    yield "diskcache", _of_cache(stack.enter_context(import_module("diskcache").Cache(directory / "diskcache")))
    urls = {"PostgreSQL": postgres.database()}
    if mysql.GIVEN_URL:
        urls["MySQL"] = mysql.database()
    for name, url in urls.items():
        yield f"{name}, opened", _of_localkv(stack.enter_context(LocalKvRepository.open(url)))
        yield f"{name}, engine", _of_localkv(LocalKvRepository(stack.enter_context(disposed(create_engine(url)))))
    yield "Django", _of_cache(_django_cache(urls["PostgreSQL"]))
    if shutil.which("redis-server"):
        yield "Redis", _of_cache(start_redis(stack, directory / "redis"))


def _of_localkv(kv):
    return {"put": lambda key: kv.put(key, VALUE, ttl=600), "get": kv.get, "increment": lambda _: kv.increment("count")}


def _of_cache(cache):
    cache.set("count", 0, 600)
    return {"put": lambda key: cache.set(key, VALUE, 600), "get": cache.get, "increment": lambda _: cache.incr("count")}


def _django_cache(url):
    login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.host or url.query["host"], "PORT": url.port}
    import_module("django.conf").settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": url.database, **login}},
        CACHES={"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}},
    )
    import_module("django").setup()
    import_module("django.core.management").call_command("createcachetable")
    return import_module("django.core.cache").caches["default"]


def start_redis(stack, socket):
    command = ["redis-server", "--port", "0", "--unixsocket", socket, "--save", ""]
    server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    stack.callback(server.terminate)
    wait_until(socket.exists)
    return stack.enter_context(import_module("redis").Redis(unix_socket_path=str(socket)))
