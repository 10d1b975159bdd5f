"""The application in `examples/orders`: its database, its server and its worker."""

import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from threading import Event
from typing import Any, Self

from tests.support.situations import ROOT

EXAMPLE = Path(ROOT) / "examples" / "orders"


DEADLINE = 60


class Shop:
    """The database and the processes of the shop.

    The test owns the socket, so it stays open when a server is killed.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / "shop.sqlite"
        self.log = directory / "log"
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.closed = Event()
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        self.run("shop.migrate")
        return self

    def __exit__(self, *_: object) -> None:
        self.closed.set()
        for process in self.processes:
            self.kill(process)
        self.listener.close()

    def run(self, *arguments: str) -> None:
        with self.log.open("ab") as log:
            subprocess.run(**self._process(arguments), stderr=log, check=True, timeout=DEADLINE)

    def start_server(self, app: str) -> subprocess.Popen[bytes]:
        return self._start("uvicorn", app, "--fd", str(self.listener.fileno()), "--log-level", "warning")

    def start_worker(self) -> subprocess.Popen[bytes]:
        return self._start("qstore", "work", "shop.worker:worker")

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait(DEADLINE)

    def rows(self, query: str, wait: float = 5) -> list[tuple[Any, ...]]:
        with closing(sqlite3.connect(self.path, timeout=wait)) as connection:
            return connection.execute(query).fetchall()

    def count(self, table: str, wait: float = 5) -> int:
        [(counted,)] = self.rows(f"SELECT count(*) FROM {table}", wait)
        return int(counted)

    def drained(self) -> bool:
        return self.count("qstore_orders_transport_messages") == 0

    def client(self) -> HTTPConnection:
        host, port = self.listener.getsockname()
        return HTTPConnection(host, port, timeout=DEADLINE)

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            process = subprocess.Popen(**self._process(arguments), stderr=log, pass_fds=[self.listener.fileno()])
        self.processes.append(process)
        return process

    def _process(self, arguments: tuple[str, ...]) -> dict[str, Any]:
        environment = os.environ | {"SHOP_DATABASE": str(self.path)}
        return {"args": [sys.executable, "-m", *arguments], "cwd": EXAMPLE, "env": environment}
