"""Hits of caches of 8 MiB, in the second half of 24,000 requests for 25,000 keys (Zipf 0.9, about 100 MB)."""

import math
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from random import Random

from qstore import LocalKvRepository
from qstore.contrib.keyspace import Keyspace
from tests.benchmarks.keys import start_redis
from tests.benchmarks.lines import Line, missing, plain
from tests.benchmarks.measuring import Scale

MAX_SIZE = 8 * 2**20
KEYS = 25_000


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    if not shutil.which("redis-server"):
        yield missing("eviction", "Redis", "there is no redis-server on PATH")
        return
    source = Random(1)
    entries = [(str(key), math.ceil(source.lognormvariate(math.log(2000), 1.2))) for key in range(KEYS)]
    weights = [rank**-0.9 for rank in range(1, KEYS + 1)]
    requests = source.choices(entries, weights, k=scale.of(24_000))
    with ExitStack() as stack:
        for name, add in _contenders(stack, directory):
            outcomes = []
            for key, size in requests:
                is_miss = add(key, bytes(size))
                outcomes.append((size, is_miss))
            late = outcomes[len(outcomes) // 2 :]
            hits = [size for size, is_miss in late if not is_miss]
            yield plain(f"hits, {name}", 100 * len(hits) / len(late), "% of requests")
            yield plain(f"hits, {name}", 100 * sum(hits) / sum(size for size, _ in late), "% of bytes")


def _contenders(stack, directory):
    """Yield functions that store a value if its key is missing, and return whether it was missing."""
    kv = stack.enter_context(LocalKvRepository.open(directory, durability="normal"))
    keys = Keyspace(prefix="page:", localkv=kv, max_size=MAX_SIZE)
    yield "qstore", lambda key, value: keys.add(key, value, None)

    diskcache = import_module("diskcache")
    yield "diskcache", stack.enter_context(diskcache.Cache(directory / "diskcache", size_limit=MAX_SIZE)).add

    redis = start_redis(stack, directory / "redis")
    redis.config_set("maxmemory-policy", "allkeys-lru")
    redis.config_set("maxmemory", redis.info()["used_memory"] + MAX_SIZE)

    def add_to_redis(key, value):
        time.sleep(0.002)  # its LRU counts whole seconds
        return redis.set(key, value, nx=True)  # on a hit, this marks the key as used

    yield "Redis", add_to_redis
