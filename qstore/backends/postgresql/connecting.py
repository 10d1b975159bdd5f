"""Limits the time for connecting, and finds the primary quickly among several hosts.

By default, psycopg waits 130 s for each host that does not answer, and asyncpg never gets beyond the first one.
"""

import os
from typing import Any
from weakref import WeakSet

from sqlalchemy import Dialect, Engine, event

ONE_HOST = 30
"""The default connect timeout in seconds, for a URL with one host."""

EACH_HOST = 5
"""The default connect timeout in seconds, for each host of a URL with several hosts."""

_limited: WeakSet[Dialect] = WeakSet()


def limit_connecting(engine: Engine) -> None:
    """Apply the default connect timeouts to new connections of an engine, and of all engines derived from it."""
    if engine.dialect not in _limited:
        _limited.add(engine.dialect)
        event.listen(engine.dialect, "do_connect", _Connecting().connect)


class _Connecting:
    def __init__(self) -> None:
        self._primary: tuple[Any, Any] | None = None
        """The host and port that answered last. It is tried first, so that no connection waits for the old primary."""

    def connect(self, dialect: Dialect, _entry: object, arguments: list[Any], named: dict[str, Any]) -> Any:
        servers = _servers(named)
        limit = EACH_HOST if len(servers) > 1 else ONE_HOST
        if dialect.driver == "asyncpg":
            named.setdefault("timeout", limit)
        elif not any(arguments) and "PGCONNECT_TIMEOUT" not in os.environ:
            named.setdefault("connect_timeout", limit)
        wants_primary = named.get("target_session_attrs") in ("read-write", "primary")
        if len(servers) < 2 or not wants_primary or "hostaddr" in named:
            return None  # SQLAlchemy connects
        errors = []
        for host, port in sorted(servers, key=lambda server: server != self._primary):
            try:
                connection = dialect.connect(*arguments, **named | {"host": host, "port": port})
            except Exception as error:  # noqa: BLE001  each driver has its own classes. It is raised below
                errors.append(f"{host}:{port or 5432}: {' '.join(str(error).split()) or type(error).__name__}")
                last = error
            else:
                self._primary = host, port
                return connection
        kind = ConnectionError if dialect.driver == "asyncpg" else dialect.loaded_dbapi.OperationalError
        raise kind(f"found no primary among the hosts. {'; '.join(errors)}") from last


def _servers(named: dict[str, Any]) -> list[tuple[Any, Any]]:
    """Return the hosts with their ports. libpq has them in one text, and asyncpg in lists."""
    hosts, ports = (
        part.split(",") if isinstance(part, str) else part for part in (named.get("host"), named.get("port"))
    )
    if not isinstance(hosts, (list, tuple)):
        return []
    ports = list(ports) if isinstance(ports, (list, tuple)) else [ports]
    ports *= len(hosts) if len(ports) == 1 else 1
    return list(zip(hosts, ports, strict=True)) if len(hosts) == len(ports) else []
