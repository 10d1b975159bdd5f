"""The dashboard below a path."""

import asyncio
import re
from typing import Any
from urllib.parse import urljoin

import pytest
from starlette.applications import Starlette
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from tests.support.dashboard_calls import SAME_ORIGIN, call, text_of

pytestmark = pytest.mark.usefixtures("queue", "without_doctor")


def walk(host: Any, mount: str, **scope: Any) -> None:
    """Follow redirects and links as a browser does."""
    for url, page in ((f"{mount}?a=1", f"{mount}/?a=1"), (f"{mount}/workers/", f"{mount}/workers")):
        assert urljoin(f"http://localhost{url}", call(host, url, **scope).location) == f"http://localhost{page}"
        response = call(host, page, **scope)
        assert response.status_code == 200
        style = re.findall(r'href="([^"]+\.css)', text_of(response))[0]
        assert call(host, urljoin(page, style), **scope).mimetype == "text/css"
    url = f"{mount}/act?action=resume&queue=localqueue&back=workers"
    location = call(host, url, SAME_ORIGIN, method="POST", **scope).location
    assert urljoin(url, location) == f"{mount}/workers?done=resume&count=0"
    assert call(host, f"{mount}/other", **scope).status_code == 404


@pytest.mark.slow
@pytest.mark.parametrize("mount", [pytest.param("/admin/queues", marks=pytest.mark.slow), "/queue"])
def test_below_a_path_in_starlette_and_in_werkzeug(create: Any, mount: str) -> None:
    host = Starlette()
    host.mount(mount, create(kind="asgi"))
    walk(host, mount)
    walk(host, f"/shop{mount}", root_path="/shop")
    walk(create(kind="asgi"), mount, root_path=mount)
    walk(DispatcherMiddleware(NotFound(), {mount: create()}), mount)


def test_with_the_paths_that_litestar_passes(create: Any) -> None:
    app = create(kind="asgi")

    class Host:
        async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
            await app(scope | {"path": scope["path"].removeprefix("/queues").rstrip("/") + "/"}, receive, send)

    walk(Host(), "/queues")


def test_behind_a_proxy_that_removes_the_root_path(create: Any) -> None:
    host = Starlette()
    host.mount("/queues", create(kind="asgi"))
    assert call(host, "/queues/workers", root_path="/shop").status_code == 200
    assert call(create(kind="asgi"), "/workers", root_path="/work").status_code == 200


@pytest.mark.parametrize("kind", ["asgi", "wsgi"])
def test_static_files_are_revalidated_and_head_has_no_body(create: Any, kind: str) -> None:
    app = create(kind=kind)
    tag = call(app, "/static/style.css").headers["ETag"]
    assert call(app, "/static/style.css", {"If-None-Match": tag}).status_code == 304
    assert call(app, "/static/style.css", {"If-None-Match": '"old"'}).status_code == 200
    assert call(app, "/static/../site.py").status_code == 404
    head = call(app, "/", method="HEAD")
    assert (head.status_code, head.data) == (200, b"")


def test_served_alone_it_answers_lifespan_and_refuses_a_websocket(create: Any) -> None:
    app, sent, events = create(kind="asgi"), [], iter(["lifespan.startup", "lifespan.shutdown"])

    async def receive() -> dict[str, str]:
        return {"type": next(events)}

    async def send(message: dict[str, str]) -> None:
        sent.append(message["type"])

    for kind in ("lifespan", "websocket"):
        asyncio.run(app({"type": kind}, receive, send))
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete", "websocket.close"]
