"""Reads the servers that a URL names. It has several if a standby can take over from the primary."""

import os
import re
from urllib.parse import unquote, urlencode

from sqlalchemy import URL

from qstore.errors import InvalidInput

_HOST = r"(?:\[[\w:.%]+\]|[\w.%-]+)(?::\d+)?"
_LIST_OF_LIBPQ = re.compile(rf"(\w[\w+]*://(?:[^:/@]*(?::[^@]*)?@)?)({_HOST}(?:,{_HOST})+)(/[^?@]*)?(?:\?(.*))?")
_WITH_PORT = re.compile(r"(\[.+\]|[^:]+):(\d+)")


def hosts_as_parameters(text: str) -> str:
    """Rewrite libpq's `postgresql://a:1,b:2/db`, which SQLAlchemy cannot parse. Return other text unchanged."""
    if (found := _LIST_OF_LIBPQ.fullmatch(text)) is None:
        return text
    start, hosts, database, query = found.groups("")
    listed = urlencode([("host", unquote(host)) for host in hosts.split(",")])
    return f"{start}{database or '/'}?{listed}{'&' if query else ''}{query}"


def servers(url: URL) -> list[tuple[str, str]]:
    """Return the host and port of each server, in the URL's order. Empty if the URL leaves the host to the driver."""
    hosts = _values(url, "host") or (url.host.split(",") if url.host else [])
    ports = _values(url, "port") or [str(url.port or "")]
    if len(ports) == 1:
        ports *= len(hosts)
    if hosts and len(ports) != len(hosts):
        raise InvalidInput(
            "target", f"expected one port, or one for each host of the URL, found {len(ports)} for {len(hosts)} hosts"
        )
    found = []
    for host, port in zip(hosts, ports, strict=False):
        name, number = both.groups() if (both := _WITH_PORT.fullmatch(host)) else (host, port)
        found.append((name.strip("[]"), number or os.environ.get("PGPORT") or "5432"))
    return found


def with_listed_hosts(url: URL) -> URL:
    """Write several servers as `host=a,b&port=1,2`, which both drivers accept. Return other URLs unchanged."""
    if len(found := servers(url)) < 2:
        return url
    hosts, ports = zip(*found, strict=True)
    if not all(port.isdecimal() for port in ports):
        raise InvalidInput("target", "expected numbers for the parameter port of the URL, found other text")
    query = {**url.query, "host": ",".join(hosts), "port": ",".join(ports)}
    return URL.create(url.drivername, url.username, url.password, database=url.database, query=query)


def _values(url: URL, name: str) -> list[str]:
    return [part for value in url.normalized_query.get(name, ()) for part in value.split(",")]
