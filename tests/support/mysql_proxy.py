"""A proxy between a driver and a MySQL server, for outages that must not reach the other tests on that server."""

import socket
from contextlib import suppress
from typing import Literal

from sqlalchemy import URL

from tests.support.proxy import Proxy

QUERY = b"\x00\x03"
"""The sequence number and COM_QUERY, which follow the three bytes of the length in a statement's packet."""


class MySQLProxy(Proxy):
    """Listens on a local port until it is closed."""

    def __init__(self, server: URL) -> None:
        self.new_connections: Literal["forward", "close", "ignore"] = "forward"
        self.turned_away = 0
        """The number of connections that were closed or ignored, and have ended."""
        self.statements: list[bytes] = []
        listening = socket.create_server(("127.0.0.1", 0))
        url = server.set(host="127.0.0.1", port=listening.getsockname()[1])
        super().__init__(server.set(port=server.port or 3306), listening, url)

    def _serve(self, client: socket.socket) -> None:
        if self.new_connections == "forward":
            super()._serve(client)
        else:
            self._sockets.append(client)
            self._start(self._turn_away, client)

    def _turn_away(self, client: socket.socket) -> None:
        with suppress(OSError), client:
            if self.new_connections == "ignore":
                client.recv(1)  # a client says nothing before the greeting, so this waits until it gives up
        self.turned_away += 1

    def _forward(self, said: bytes, server: socket.socket) -> None:
        if said[3:5] == QUERY:
            self.statements.append(said[5:])
        super()._forward(said, server)

    def _to_client(self, server: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            while said := server.recv(65536):
                if client not in self._silent:
                    client.sendall(said)
        if client not in self._silent:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
