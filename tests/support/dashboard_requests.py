"""Requests to the dashboards that the code blocks start or mount."""

import asyncio
import json
import os
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any
from unittest import mock
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import uvicorn

from qstore.cli.output import echo

SESSIONS = [{"role": "admin"}, {"role": "support"}, {"role": "customer"}]


def get(port: int, address: str) -> tuple[int, str]:
    """Return the status and the text of a page."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", address)
        response = connection.getresponse()
        return response.status, response.read().decode()


@contextmanager
def one_visit() -> Iterator[None]:
    """Let a server run until it has shown the overview at its printed URL, and not until Ctrl-C."""

    async def visit(_: uvicorn.Server) -> None:
        url = printed.call_args_list[0].args[0].split()[-1]
        browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        with await asyncio.to_thread(browser.open, url, timeout=60) as response:
            assert response.status == 200

    with (
        mock.patch.object(uvicorn.Server, "main_loop", visit),
        mock.patch("qstore.cli.web.echo", wraps=echo) as printed,
        mock.patch("qstore.cli.web.GRACE", 60),  # for doctor
    ):
        yield


def check_mounts(page: dict[str, Any]) -> None:
    """Each application of docs/dashboard.md gives each role its access. `page`: the names that its code has set."""
    from itsdangerous import TimestampSigner
    from litestar.middleware.session.server_side import ServerSideSessionConfig
    from litestar.testing import TestClient

    with TestClient(page["api"]) as api:
        api.follow_redirects = False

        def log_in(session: dict[str, Any]) -> None:
            cookie = TimestampSigner(os.environ["SECRET_KEY"]).sign(b64encode(json.dumps(session).encode()))
            api.cookies.set("session", cookie.decode())

        _check_roles(api, "/queues/", log_in)

    with TestClient(page["site"], session_config=ServerSideSessionConfig()) as site:
        site.follow_redirects = False
        _check_roles(site, "/queues/", site.set_session_data)

    flask = page["app"].test_client()

    def log_in_to_flask(session: dict[str, Any]) -> None:
        with flask.session_transaction() as stored:
            stored.update(session)

    _check_roles(flask, "/queues/", log_in_to_flask)
    for thread in threading.enumerate():
        if thread.name == "qstore-dashboard-doctor":
            thread.join()  # before the test removes its file


def _check_roles(client: Any, address: str, log_in: Callable[[dict[str, Any]], None]) -> None:
    assert client.get(address).headers["Location"] == "/login"
    assert _access(client, address, log_in) == ["write", "read", None]


def _access(client: Any, address: str, log_in: Callable[[dict[str, Any]], None]) -> list[str | None]:
    """Return what each user may do on the page of a queue."""
    found: list[str | None] = []
    for session in SESSIONS:
        log_in(session)
        response = client.get(f"{address}queue?name=default")
        assert response.status_code in (200, 403), response.text
        found.append(None if response.status_code == 403 else "write" if "action=pause" in response.text else "read")
    return found
