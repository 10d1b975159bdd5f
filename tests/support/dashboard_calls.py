"""Call a dashboard in this process, and fill queues for it."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from html import unescape
from inspect import iscoroutinefunction
from typing import Any
from urllib.parse import unquote, urlencode
from uuid import uuid4

from werkzeug import Response
from werkzeug.test import Client

from qstore import Event, LocalQueueRepository, open_view
from qstore.calls.selection import Seen, Selection
from qstore.dashboard.selections import encode
from tests.support.dashboard_pages import Html

SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}

FORM = {"Content-Type": "application/x-www-form-urlencoded"}


def call(
    app: Any,
    url: str,
    headers: Mapping[str, str] | None = None,
    *,
    method: str = "GET",
    body: bytes = b"",
    **scope: Any,
) -> Response:
    """Send a request to an ASGI or WSGI application."""
    if iscoroutinefunction(app.__call__):
        return asyncio.run(call_asgi(app, url, headers, method=method, body=body, **scope))
    found = Client(app).open(
        url, method=method, headers=dict(headers or {}), data=body, environ_base={"REMOTE_ADDR": "127.0.0.1"}
    )
    return Response(found.data, found.status_code, found.headers)


async def call_asgi(
    app: Any,
    url: str,
    headers: Mapping[str, str] | None = None,
    *,
    method: str = "GET",
    body: bytes = b"",
    **scope: Any,
) -> Response:
    path, _, query = url.partition("?")
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    async def send(message: Any) -> None:
        sent.append(message)

    given = {"Host": "localhost", **(headers or {})}
    request = {
        "type": "http",
        "method": method,
        "scheme": "http",
        "root_path": "",
        "client": ("127.0.0.1", 50000),
        "path": unquote(path),
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": [(name.lower().encode(), value.encode()) for name, value in given.items()],
    }
    await app(request | scope, receive, send)
    start, *parts = sent
    answered = [(name.decode(), value.decode()) for name, value in start["headers"]]
    return Response(b"".join(part["body"] for part in parts), start["status"], answered)


def act(app: Any, action: str, queue: str, headers: Mapping[str, str] = SAME_ORIGIN, **fields: object) -> Response:
    """Send a form as the pages do, with its fields in the URL."""
    return call(app, f"/act?{urlencode({'action': action, 'queue': queue, **fields})}", headers, method="POST")


def counted(queue: str, *, dead: Iterable[int] = (), running: Iterable[int] = ()) -> str:
    """Return the field `calls` of a form that has just counted dead letters, or messages in their first attempt."""
    selection = Selection(counted_at=time.time())
    selection.dead[queue].update(dead)
    selection.messages[queue].update(dict.fromkeys(running, Seen(is_running=True, attempts=1)))
    return encode(selection)


def confirm(app: Any, action: str, **fields: object) -> Callable[[], Response]:
    """Load a confirmation, and return a function that presses its button."""
    [form] = Html(call(app, f"/confirm?{urlencode({'action': action, **fields})}").get_data(as_text=True)).forms
    return lambda: call(app, f"/{form}", SAME_ORIGIN, method="POST")


def text_of(response: Response) -> str:
    return unescape(response.get_data(as_text=True))


def add(queue: Any, *, dead: str | None = None, kind: str = "mail") -> int:
    """Add a message, and take it. `dead`: make it a dead letter with this reason."""
    if isinstance(queue, LocalQueueRepository):
        id: int = queue.send({"kind": kind})
        [taken] = queue.receive()
    else:
        id = queue.publish(uuid4().hex, Event(kind=kind, data={}))
        taken = queue.claim("worker")
    if dead is not None:
        queue.dead_letter(taken, dead)
    return id


def contents(target: Any, queue: str) -> dict[str, Any]:
    """Return all that an action can change."""
    with open_view(target) as view:
        kind = view.place(queue).kind
        return {
            "messages": {row[kind.key]: row["state"] for row in view.peek(kind.rows_kind, 100, queue=queue)},
            "dead": [row[kind.key] for row in view.dead_letters(queue=queue).rows(100)],
            "pauses": [row["reason"] for row in view.activity.pauses(queue=queue)],
        }
