"""PgBouncer in transaction pooling, in front of the PostgreSQL server of the tests."""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from sqlalchemy import URL, NullPool, create_engine, text

from tests.support.systems import IS_WINDOWS

SERVER_SESSIONS = 2
"""The number of server sessions that all clients of a database share."""

CONFIGURATION = """
[databases]
* = {server}
[pgbouncer]
listen_addr =
listen_port = 6432
unix_socket_dir = {directory}
auth_type = any
pool_mode = transaction
default_pool_size = {sessions}
"""


@contextmanager
def pgbouncer(url: URL) -> Iterator[URL]:
    """Start PgBouncer and return the URL that leads through it. Skips the test if PgBouncer is not installed."""
    if IS_WINDOWS:
        pytest.skip("Windows has no Unix sockets, on which this PgBouncer listens")
    program = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if program is None:
        pytest.skip("PgBouncer is not installed (Debian package pgbouncer)")
    with TemporaryDirectory(prefix="pg") as directory:
        configuration = Path(directory, "pgbouncer.ini")
        host = str(url.query.get("host") or url.host or "localhost")
        server = {"host": host, "port": url.port or 5432, "user": url.username or "postgres", "password": url.password}
        configuration.write_text(
            CONFIGURATION.format(
                server=" ".join(f"{name}={value}" for name, value in server.items() if value),
                directory=directory,
                sessions=SERVER_SESSIONS,
            )
        )
        Path(directory).chmod(0o777)
        # PgBouncer does not run as root. The owner of the server can reach its socket.
        user = (os.stat(host).st_uid if host.startswith("/") else "nobody") if os.geteuid() == 0 else None
        running = subprocess.Popen([program, "-q", configuration], stderr=subprocess.DEVNULL, user=user)
        try:
            deadline = time.monotonic() + 20
            while not _accepts_connections(Path(directory, ".s.PGSQL.6432")):
                assert running.poll() is None, "PgBouncer has ended"
                assert time.monotonic() < deadline, "PgBouncer does not listen"
                time.sleep(0.02)
            yield url.set(host=None, port=6432, query={"host": directory})
        finally:
            running.terminate()
            running.wait(20)


def _accepts_connections(path: Path) -> bool:
    """Return whether a program listens on the socket. The file of a socket exists a moment before that."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0


def left_in_sessions(url: URL) -> set[tuple[str, str]]:
    """Return what other clients of PgBouncer find in the server sessions: settings, prepared statements, channels."""
    engine = create_engine(url, poolclass=NullPool, connect_args={"prepare_threshold": None})
    query = text(  # PgBouncer itself sets the encoding that a client has chosen, before each of its transactions
        "SELECT name, setting FROM pg_settings WHERE source = 'session' AND name <> 'client_encoding'"
        " UNION ALL SELECT name, statement FROM pg_prepared_statements"
        " UNION ALL SELECT 'LISTEN', pg_listening_channels()"
    )
    with ExitStack() as opened:  # as many transactions at once as there are sessions
        connections = [opened.enter_context(engine.connect()) for _ in range(SERVER_SESSIONS)]
        for connection in connections:
            connection.execute(text("SELECT 1"))
        return {(name, value) for connection in connections for name, value in connection.execute(query)}
