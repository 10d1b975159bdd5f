"""A proxy between a driver and a PostgreSQL server that counts round trips."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

from sqlalchemy import URL

READY = b"Z"
"""The type of the message with which the server ends each round trip (ReadyForQuery)."""

NO_TLS = b"N"
"""The server's answer to a request for TLS. This is the only message without a length."""


class Proxy:
    """Forwards all data in both directions."""

    def __init__(self, server: URL, listening: socket.socket, url: URL) -> None:
        self.url = url
        self.trips = 0
        self.delay = 0.0
        """Seconds for which each request of a client is held, as if the server were on another host."""
        self.dropped: dict[socket.socket, bytes] = {}
        """What the clients have sent on each silent connection."""
        self._server = server
        self._silent: set[socket.socket] = set()
        self._sockets: list[socket.socket] = []
        self._threads: list[Thread] = []
        self._listening = listening
        self._start(self._accept)

    def silence(self) -> None:
        """Drop all that the clients send on the connections that exist now."""
        self._silent.update(self._sockets)

    def close(self) -> None:
        for each in (self._listening, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()
        for thread in self._threads:
            thread.join(10)

    def _start(self, work: object, *arguments: object) -> None:
        thread = Thread(target=work, args=arguments, daemon=True)  # type: ignore[arg-type]  # socket functions of several shapes
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listening.accept()
                self._serve(client)

    def _serve(self, client: socket.socket) -> None:
        server = self._connected()
        self._sockets += (client, server)
        self._start(self._to_server, client, server)
        self._start(self._to_client, server, client)

    def _connected(self) -> socket.socket:
        host, port = self._server.query.get("host", self._server.host), self._server.port or 5432
        if not str(host).startswith("/"):
            return socket.create_connection((str(host), port))
        server = socket.socket(socket.AF_UNIX)
        server.connect(str(Path(str(host), f".s.PGSQL.{port}")))
        return server

    def _to_server(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError):
            while said := client.recv(65536):
                if client in self._silent:
                    self.dropped[client] = self.dropped.get(client, b"") + said
                else:
                    self._forward(said, server)
            server.shutdown(socket.SHUT_WR)

    def _forward(self, said: bytes, server: socket.socket) -> None:
        if self.delay:
            time.sleep(self.delay)
        server.sendall(said)

    def _to_client(self, server: socket.socket, client: socket.socket) -> None:
        """A message consists of a type (one byte), its length (four bytes, included in the length), and the content."""
        said = b""
        with suppress(OSError):
            while more := server.recv(65536):
                said += more
                if said == NO_TLS:
                    client.sendall(said)
                    said = b""
                while len(said) >= 5 and len(said) > (length := int.from_bytes(said[1:5])):
                    self.trips += said[:1] == READY
                    client.sendall(said[: length + 1])
                    said = said[length + 1 :]
            client.shutdown(socket.SHUT_RDWR)


@contextmanager
def start_proxy(server: URL, address: str | None = None) -> Iterator[Proxy]:
    """Start a proxy for a server. It listens on a Unix socket, or on a port of the given address."""
    with TemporaryDirectory() as directory:
        if address is None:
            listening = socket.socket(socket.AF_UNIX)
            listening.bind(str(Path(directory, ".s.PGSQL.5432")))
            url = server.set(host=None, port=5432, query={"host": directory})
        else:
            listening = socket.create_server((address, 0))
            url = server.set(host=address, port=listening.getsockname()[1], query={})
        listening.listen()
        proxy = Proxy(server, listening, url)
        try:
            yield proxy
        finally:
            proxy.close()
