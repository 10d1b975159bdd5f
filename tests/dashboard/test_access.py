"""What the dashboard refuses."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest
import starlette.exceptions
import starlette.requests
import werkzeug
from starlette.applications import Starlette
from starlette.responses import RedirectResponse

from qstore import InvalidType, LocalQueueRepository, dashboard
from tests.support.dashboard_calls import FORM, SAME_ORIGIN, act, add, call, contents, counted, text_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

both = pytest.mark.parametrize("kind", ["asgi", "wsgi"])


def every_action(queue: LocalQueueRepository) -> list[tuple[str, dict[str, Any]]]:
    """Return forms that would each change something."""
    dead, taken = add(queue, dead="timeout"), add(queue)
    queue.pause("incident")
    on_dead = [(action, {"calls": counted("localqueue", dead=[dead])}) for action in ("redrive", "delete-dead")]
    release = "release", {"id": taken, "state": "in flight", "attempt": 1}
    delete = "delete", {"calls": counted("localqueue", running=[taken])}
    return [*on_dead, release, delete, ("pause", {"note": "x"}), ("resume", {})]


@both
def test_a_reader_can_change_nothing(create: Any, queue: LocalQueueRepository, tmp_path: Path, kind: str) -> None:
    app, forms = create(kind=kind, authorize=lambda _: "read"), every_action(queue)
    before = contents(tmp_path, "localqueue")
    assert {act(app, action, "localqueue", **fields).status_code for action, fields in forms} == {403}
    assert call(app, "/confirm?action=redrive&queue=localqueue").status_code == 403
    assert call(app, "/").status_code == 200
    assert contents(tmp_path, "localqueue") == before


@both
def test_an_action_from_another_origin_is_refused(
    create: Any, queue: LocalQueueRepository, tmp_path: Path, kind: str
) -> None:
    app, forms = create(kind=kind), every_action(queue)
    before = contents(tmp_path, "localqueue")
    others: list[dict[str, str]] = [
        {},
        *({"Sec-Fetch-Site": site, "Origin": "http://localhost"} for site in ("cross-site", "same-site", "none")),
        *({"Origin": origin} for origin in ("http://other.example", "http://localhost:8000", "null", "")),
        {"Origin": "http://other.example", "Referer": "http://localhost/"},
        {"Referer": "http://other.example/http://localhost/"},
        {"Referer": "http://localhost.other.example/"},
    ]
    statuses = {
        act(app, action, "localqueue", sent, **fields).status_code for action, fields in forms for sent in others
    }
    assert statuses == {403}
    assert call(app, "/act?action=resume&queue=localqueue", SAME_ORIGIN).status_code == 405
    assert contents(tmp_path, "localqueue") == before
    behind_proxy = {**SAME_ORIGIN, "Origin": "https://shop.example"}
    for own in (behind_proxy, {"Origin": "https://localhost"}, {"Referer": "http://localhost/queue?name=a"}):
        assert act(app, "resume", "localqueue", own).status_code == 303


@both
@pytest.mark.usefixtures("queue")
def test_only_read_and_write_grant_access(create: Any, kind: str) -> None:
    closed = create(kind=kind, authorize=lambda _: None)
    assert {call(closed, url).status_code for url in ("/", "/workers", "/static/style.css", "/other")} == {403}
    for result in (True, False, "admin", ["write"]):
        response = act(create(kind=kind, authorize=lambda _, result=result: result), "pause", "localqueue")
        assert response.status_code == 500
        assert 'expected "read", "write" or None' in text_of(response)


def test_authorize_is_required(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="authorize"):
        dashboard.asgi(tmp_path)  # type: ignore[call-arg]  # the case under test
    with pytest.raises(InvalidType, match="authorize: expected a function"):
        dashboard.wsgi(tmp_path, authorize="write")  # type: ignore[arg-type]  # the case under test


@pytest.mark.usefixtures("queue")
def test_under_asgi_an_async_authorize_runs_in_the_loop_and_a_sync_one_in_a_thread(create: Any) -> None:
    threads = []

    def sync(request: starlette.requests.Request) -> Any:
        threads.append(threading.current_thread())
        return request.session["role"]

    async def awaiting(request: starlette.requests.Request) -> Any:
        assert await request.body() == b"note=a"
        return sync(request)

    for authorize in (sync, awaiting, lambda request: awaiting(request)):  # noqa: PLW0108  it returns a coroutine
        app, url = create(kind="asgi", authorize=authorize), "/act?action=pause&queue=localqueue"
        response = call(app, url, SAME_ORIGIN | FORM, method="POST", body=b"note=a", session={"role": "write"})
        assert response.status_code == 303
    assert [thread is threading.current_thread() for thread in threads] == [False, True, True]


def test_under_wsgi_authorize_can_be_async_and_read_the_form(
    create: Any, queue: LocalQueueRepository, tmp_path: Path
) -> None:
    async def authorize(request: werkzeug.Request) -> Any:
        await asyncio.sleep(0)
        return request.form["note"]

    url = "/act?action=pause&queue=localqueue"
    call(create(authorize=authorize), url, SAME_ORIGIN | FORM, method="POST", body=b"note=write")
    assert contents(tmp_path, "localqueue")["pauses"] == ["write"]


def test_authorize_can_raise_the_http_exceptions_of_the_framework(create: Any) -> None:
    def challenge(_: object) -> None:
        raise starlette.exceptions.HTTPException(401, "Log in", {"WWW-Authenticate": "Bearer"})

    alone = call(create(kind="asgi", authorize=challenge), "/")
    assert (alone.status_code, alone.headers["WWW-Authenticate"]) == (401, "Bearer")
    host = Starlette(exception_handlers={401: lambda *_: RedirectResponse("/login")})
    host.mount("/queues", create(kind="asgi", authorize=challenge))
    assert call(host, "/queues/").location == "/login"
    assert call(create(authorize=lambda _: werkzeug.exceptions.abort(401)), "/").status_code == 401
    to_login = create(authorize=lambda _: werkzeug.exceptions.abort(werkzeug.utils.redirect("/login")))
    assert call(to_login, "/").location == "/login"


@both
@pytest.mark.usefixtures("queue")
def test_each_response_has_the_headers_that_protect_it(create: Any, kind: str) -> None:
    app = create(kind=kind)
    responses = [call(app, url) for url in ("/", "/other", "/workers/", "/?a=1&a=2", "/?a=%ff")]
    responses += [act(app, "resume", "localqueue"), call(create(kind=kind, authorize=lambda _: None), "/")]
    assert [each.status_code for each in responses] == [200, 404, 307, 400, 400, 303, 403]
    assert {each.headers["Cache-Control"] for each in responses} == {"no-store"}
    for response in (*responses, call(app, "/static/style.css")):
        policy = response.headers["Content-Security-Policy"]
        assert policy.startswith("default-src 'none';")
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        assert response.headers["Referrer-Policy"] == "same-origin"


@both
def test_a_large_form_is_refused(create: Any, queue: LocalQueueRepository, tmp_path: Path, kind: str) -> None:
    body = b"action=pause&queue=localqueue&note=" + b"x" * 1_100_000
    assert call(create(kind=kind), "/act", SAME_ORIGIN | FORM, method="POST", body=body).status_code == 413
    assert contents(tmp_path, "localqueue")["pauses"] == []
