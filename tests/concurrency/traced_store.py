"""A file whose statements a test can see."""

import sqlite3
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from qstore import open_engine
from qstore.backends.sqlite.file import StoreFile
from tests.support.cancelling import lock_held
from tests.support.made_files import made


class Store:
    """A file with an engine from `open_engine`, and the statements of the stores on it."""

    def __init__(self, path: Path, store: str) -> None:
        path.write_bytes(made(store).read_bytes())
        self.path = path
        self.engine = open_engine(path)
        self.statements: list[str] = []
        file: StoreFile = self.engine.get_execution_options()["qstore_file"]
        connect = file.connect

        def traced(**arguments: Any) -> Any:
            connection = connect(**arguments)
            connection.set_trace_callback(self.statements.append)
            return connection

        setattr(file, "connect", traced)  # noqa: B010  of this one file
        self.file = file

    def at_once(self, calls: Sequence[Callable[[], Any]]) -> list[Future[Any]]:
        """Run all calls in threads, while another connection holds the write lock until all of them wait."""
        futures = []
        with ThreadPoolExecutor(len(calls)) as threads, lock_held(self.path):
            for number, call in enumerate(calls):
                futures.append(threads.submit(call))
                deadline = time.monotonic() + 4
                # The background thread takes the first write out of the queue, and waits for the lock.
                while (writer := self.file.writer) is None or not (
                    writer._background.locked() and writer._queue.qsize() == number
                ):
                    assert time.monotonic() < deadline, "the writes are not queued"
                    time.sleep(0.001)
        return futures

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            return connection.execute(statement).fetchall()
