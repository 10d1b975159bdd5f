"""A web dashboard that you mount in your application. It needs the extra `web`."""

from collections.abc import Awaitable, Callable

from qstore.dashboard.source import DashboardTarget, Source
from qstore.errors import BackendUnsupported, InvalidType
from qstore.formats.naming import Naming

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

    You can mount it below any path. FastAPI's `dependencies=` do not protect a mounted application: only your
    middleware and `authorize` do. The dashboard reads in threads, so it does not block your event loop.

    Args:
        target: Your engine or sessionmaker (sync or async), a file, a data directory or a URL. It cannot be a database
            in memory. With an async engine, the dashboard opens connections of its own.
        authorize: A function, sync or async, that gets Starlette's `Request` for each request. It returns `"read"`,
            `"write"`, or None to refuse the request with 403. For another answer, such as a redirect to your login, it
            raises an `HTTPException`.
        naming: Show only the stores of one mount: pass `stores.naming`. By default, all stores are shown.
        show_payloads: False hides payloads, the values of signals, the owners of locks, and tracebacks. Of a call, it
            hides the arguments, the group, the results, the note of its progress and the keys of its limits, and it
            refuses a search by arguments or group. It cuts an error where that quotes SQL parameters, a row of
            PostgreSQL or an input of pydantic, and does not search the rest.
            It does not hide any other text of an error, nor kinds, the groups of messages that are no calls, or the
            names of steps, signals, locks and topics. With either value, fields such as `password` are masked.

    Raises:
        InvalidType: An argument has the wrong type, such as a session as `target`.

    Example:
        ```python
        from fastapi import FastAPI, Request

        from qstore import dashboard


        def authorize(request: Request) -> dashboard.Access:
            return "write" if request.session.get("role") == "admin" else None  # needs SessionMiddleware


        api = FastAPI()
        api.mount("/queues", dashboard.asgi(engine, authorize=authorize))
        ```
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

    You can mount it below any path. Flask's `before_request` functions do not run for the dashboard: only `authorize`
    protects it.

    Args:
        target: Your engine or sessionmaker (sync or async), a file, a data directory or a URL. It cannot be a database
            in memory. With Flask-SQLAlchemy, pass `db.engine`.
        authorize: A function that gets Werkzeug's `Request` for each request, outside of Flask's request context. It
            returns `"read"`, `"write"`, or None to refuse the request with 403. For another answer, it calls `abort`.
        naming: Show only the stores of one mount: pass `stores.naming`. By default, all stores are shown.
        show_payloads: False hides payloads, arguments, groups, results and tracebacks. `asgi` has the details.

    Raises:
        InvalidType: An argument has the wrong type, such as a session as `target`.

    Example:
        ```python
        import flask
        from werkzeug import Request
        from werkzeug.middleware.dispatcher import DispatcherMiddleware

        from qstore import dashboard

        app = flask.Flask("shop")


        def authorize(request: Request) -> dashboard.Access:
            with app.request_context(request.environ):
                return "write" if flask.session.get("role") == "admin" else None


        app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/queues": dashboard.wsgi(engine, authorize=authorize)})
        ```
    """
    return WsgiDashboard(_site(target, authorize, naming, show_payloads), authorize)


def _site(target: DashboardTarget, authorize: object, naming: Naming | None, show_payloads: bool) -> Site:
    if not callable(authorize):
        raise InvalidType.of("authorize", authorize, 'a function that returns "read", "write" or None for a request')
    if not isinstance(show_payloads, bool):
        raise InvalidType.of("show_payloads", show_payloads, "True or False")
    return Site(Source(target, naming), show_payloads=show_payloads)
