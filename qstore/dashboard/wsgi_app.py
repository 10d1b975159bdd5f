"""The dashboard as a WSGI application."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from inspect import isawaitable
from io import BytesIO
from wsgiref.types import StartResponse, WSGIEnvironment

from werkzeug import Request, Response
from werkzeug.exceptions import HTTPException

from qstore.dashboard.site import HEADERS, LARGEST_FORM, HttpRequest, Site


class WsgiDashboard:
    """The WSGI application that `dashboard.wsgi` returns."""

    def __init__(self, site: Site, authorize: Callable[[Request], object]) -> None:
        self._site = site
        self._authorize = authorize

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Answer a request."""
        try:
            response = self._respond(environ)
        except HTTPException as error:
            response = Response.force_type(error.get_response(environ), environ)
            response.headers.update(HEADERS)
        return response(environ, start_response)

    def close(self, timeout: float | None = None) -> None:
        """Wait for `doctor` and for counts of keys in the background. Nothing else stays open between two requests."""
        self._site.wait_for_threads(timeout)

    def _respond(self, environ: WSGIEnvironment) -> Response:
        request = Request(environ, populate_request=False)
        body = b""
        while len(body) <= LARGEST_FORM and (part := request.stream.read(LARGEST_FORM + 1)):
            body += part
        incoming = HttpRequest(
            method=request.method,
            address=request.path.strip("/"),
            full_path=(request.root_path + request.path if environ.get("PATH_INFO") else request.root_path) or "/",
            query=request.query_string,
            headers={name.lower(): value for name, value in request.headers},
            body=body,
            client=request.remote_addr or "an unknown address",
        )
        access = self._authorize(Request({**environ, "wsgi.input": BytesIO(body)}, populate_request=False))
        if isawaitable(access):
            access = asyncio.run(_awaited(access))
        return self._site.respond(incoming, access)


async def _awaited(result: Awaitable[object]) -> object:
    return await result
