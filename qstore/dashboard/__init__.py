"""A web dashboard that you mount in your application. It needs the extra `web`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from qstore.dashboard.source import DashboardTarget, Source
from qstore.errors import BackendUnsupported, InvalidType
from qstore.naming import Naming

try:
    from starlette.requests import Request as StarletteRequest
    from werkzeug import Request as WerkzeugRequest

    from qstore.dashboard.asgi_app import AsgiDashboard
    from qstore.dashboard.site import Access, Site
    from qstore.dashboard.wsgi_app import WsgiDashboard
except ModuleNotFoundError as error:
    if (missing := (error.name or "").partition(".")[0]) not in ("jinja2", "markupsafe", "starlette", "werkzeug"):
        raise
    raise BackendUnsupported(
        f"the dashboard needs {missing}, which is not installed: pip install 'qstore[web]'"
    ) from error

__all__ = ["Access", "AsgiDashboard", "WsgiDashboard", "asgi", "wsgi"]


def asgi(
    target: DashboardTarget,
    *,
    authorize: Callable[[StarletteRequest], Access | Awaitable[Access]],
    naming: Naming | None = None,
    show_payloads: bool = True,
) -> AsgiDashboard:
    """Create the dashboard as an ASGI application, for FastAPI, Starlette or Litestar. This opens nothing yet.

    `target`: your engine or sessionmaker (sync or async), a file, a data directory or a URL.
    `authorize`: gets Starlette's `Request` for each request, and may be async. It returns "read", "write" or None
    (403), or raises an `HTTPException`. `naming`: show only the stores of this mount (`stores.naming`).
    `show_payloads=False` hides payloads, values and tracebacks.
    """
    return AsgiDashboard(_site(target, authorize, naming, show_payloads), authorize)


def wsgi(
    target: DashboardTarget,
    *,
    authorize: Callable[[WerkzeugRequest], Access | Awaitable[Access]],
    naming: Naming | None = None,
    show_payloads: bool = True,
) -> WsgiDashboard:
    """Create the dashboard as a WSGI application, for example for Flask. This opens nothing yet.

    The arguments are those of `asgi`, but `authorize` gets Werkzeug's `Request`, and can call `abort`.
    """
    return WsgiDashboard(_site(target, authorize, naming, show_payloads), authorize)


def _site(target: DashboardTarget, authorize: object, naming: Naming | None, show_payloads: bool) -> Site:
    if not callable(authorize):
        raise InvalidType.of("authorize", authorize, 'a function that returns "read", "write" or None for a request')
    if not isinstance(show_payloads, bool):
        raise InvalidType.of("show_payloads", show_payloads, "True or False")
    return Site(Source(target, naming), show_payloads=show_payloads)
