"""The package alienplatform in a child process. It keeps its files and threads until the process ends."""

import asyncio
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from tests.support.processes import CONTEXT

INCREMENTS = 120
"""Both sides go on until the counter has this value."""

STREAK = 3
"""After this many increments in a row, a side waits for the other. So the faster side cannot make all of them."""


class Refused(Exception):
    """An error of alienplatform, with its code and message."""


class Alien:
    """Calls the methods of alienplatform's localkv, and `increment`."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def __call__(self, method: str, *args: object, **options: object) -> Any:
        self.start(method, *args, **options)
        return self.result()

    def start(self, method: str, *args: object, **options: object) -> None:
        self._pipe.send((method, args, options))

    def result(self) -> Any:
        found = self._pipe.recv()
        if isinstance(found, Refused):
            raise found
        return found


@contextmanager
def alien_on(directory: Path) -> Iterator[Alien]:
    """Start alienplatform on a data directory. It opens the file at the first call."""
    ours, theirs = CONTEXT.Pipe()
    process = CONTEXT.Process(target=_serve, args=(theirs, directory), daemon=True)
    process.start()
    theirs.close()
    try:
        yield Alien(ours)
    finally:
        ours.close()
        process.join(10)
        process.kill()
        process.join()
        process.close()


def increment(letter: bytes, get: Callable[[], Any], put: Callable[[bytes, str], bool]) -> int:
    """Append a letter to the counter by version, until it is full. Returns the number of puts that took effect."""
    done = 0
    while len((entry := get()).value) < INCREMENTS:
        if entry.value.endswith(letter * STREAK):
            time.sleep(0.001)
        else:
            done += put(entry.value + letter, entry.version)
    return done


def _serve(pipe: Connection, directory: Path) -> None:
    os.environ["ALIEN_DEPLOYMENT_TYPE"] = "local"
    os.environ["ALIEN_STORE_BINDING"] = json.dumps({"service": "local-kv", "dataDir": str(directory)})
    import alienplatform  # only in this process

    kv: Any = alienplatform.kv("store")
    with asyncio.Runner() as runner, suppress(EOFError):
        while True:
            method, args, options = pipe.recv()
            try:
                if method == "increment":
                    found = increment(
                        b"a",
                        lambda: runner.run(kv.get("counter")),
                        lambda value, token: runner.run(kv.put("counter", value, condition="version", version=token)),
                    )
                else:
                    found = runner.run(getattr(kv, method)(*args, **options))
            except alienplatform.AlienError as error:
                pipe.send(Refused(f"{error.code}: {error}"))
            else:
                pipe.send(found)
