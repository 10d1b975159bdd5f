"""The command `qstore web`. It only ever listens on loopback here."""

import os
import re
import signal
import socket
import subprocess
import sys
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import uvicorn
from typer.testing import CliRunner

from qstore import InvalidInput
from qstore.cli import app as command_line
from qstore.cli import web
from qstore.dashboard import AsgiDashboard
from tests.support.command import refused
from tests.support.dashboard_calls import SAME_ORIGIN, act, call

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("queue", "without_doctor")]


def basic(credentials: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}


def test_another_host_is_refused(tmp_path: Path) -> None:
    with closing(web.application(str(tmp_path), host="127.0.0.1", allowed_hosts=["Queues.example:443"])) as app:
        for host in ("other.example", "localhost.other.example", "other.example@localhost", "192.0.2.1", "[", ""):
            assert call(app, "/", {"Host": host}).status_code == 400, host
        for host in ("localhost:9000", "127.0.0.1:8765", "[::1]:8765", "queues.example"):
            assert call(app, "/workers", {"Host": host}).status_code == 200, host
    with pytest.raises(InvalidInput, match="--allowed-host: expected a name"):
        web.application(str(tmp_path), host="127.0.0.1", allowed_hosts=["https://queues.example"])


def test_it_is_read_only_by_default(tmp_path: Path) -> None:
    with closing(web.application(str(tmp_path), host="127.0.0.1")) as app:
        assert act(app, "pause", "localqueue").status_code == 403


def test_another_address_than_loopback_needs_a_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "create_server", lambda *_, **__: pytest.fail("it would listen"))
    for host in ("0.0.0.0", "::", "", "192.0.2.1", "queues.example"):
        for password in (None, ""):
            with pytest.raises(InvalidInput, match="Set QSTORE_WEB_PASSWORD"):
                web.web(str(tmp_path), host=host, password=password)


def test_with_a_password_each_request_needs_it_and_a_known_host(tmp_path: Path) -> None:
    with closing(web.application(str(tmp_path), host="0.0.0.0", password="pä:ss")) as app:
        for wrong in ({}, basic("ann:pä"), basic("pä:ss"), basic("ann:"), {"Authorization": "Basic ä"}):
            response = call(app, "/", wrong)
            assert (response.status_code, response.www_authenticate.type) == (401, "basic")
        assert call(app, "/", basic("ann:pä:ss") | {"Host": "192.0.2.1:8765"}).status_code == 200
        assert call(app, "/", basic("ann:pä:ss") | {"Host": "other.example"}).status_code == 400


def test_each_page_needs_the_token_and_its_address_leaves_a_cookie(tmp_path: Path) -> None:
    host = {"Host": "127.0.0.1:8765"}
    with closing(web.application(str(tmp_path), host="127.0.0.1", token="right", allow_changes=True)) as app:
        for address in ("/", "/calls", "/?token=", "/?token=wrong", "/?token=%C3%A4"):
            refusal = call(app, address, host)
            assert refusal.status_code == 403, address
            assert "Set-Cookie" not in refusal.headers
        assert call(app, "/static/style.css", host).status_code == 200
        assert call(app, "/static/../calls", host).status_code == 404
        assert call(app, "/", host | {"Cookie": "qstore-token-8765=wrong"}).status_code == 403
        assert act(app, "pause", "localqueue", SAME_ORIGIN | host).status_code == 403

        opened = call(app, "/queue?token=right&name=localqueue", host)
        assert opened.location == "./queue?name=localqueue"
        assert opened.headers["Set-Cookie"] == "qstore-token-8765=right; HttpOnly; SameSite=Lax"
        browser = host | {"Cookie": "qstore-token-8765=right"}
        assert call(app, "/workers", browser).status_code == 200
        assert act(app, "pause", "localqueue", SAME_ORIGIN | browser).status_code == 303


def test_without_a_password_it_prints_a_url_with_a_new_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = []

    def run(server: uvicorn.Server, _: object) -> None:
        statuses.append(call(server.config.app, "/").status_code)

    monkeypatch.setattr(uvicorn.Server, "run", run)
    command = ["web", str(tmp_path), "--port", "0"]
    outputs = [CliRunner().invoke(command_line, command, env={"QSTORE_WEB_PASSWORD": None}).stdout for _ in range(2)]
    tokens = set(re.findall(r"http://127\.0\.0\.1:\d+/\?token=(\w{48})\n", "".join(outputs)))
    assert len(tokens) == 2
    assert statuses == [403, 403]


def test_a_port_in_use_and_a_place_without_stores_are_errors_of_one_line(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"cannot listen on port {port}" in refused("web", ".", "--port", port, cwd=tmp_path)
        assert "there is no store" in refused("web", "other.sqlite", "--port", port, cwd=tmp_path)


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM], ids=lambda each: each.name)
def test_it_prints_its_url_logs_actions_and_ends_at_a_signal(tmp_path: Path, stop: signal.Signals) -> None:
    command = [sys.executable, "-m", "qstore", "web", str(tmp_path), "--port", "0", "--allow-changes"]
    environment = os.environ | {"QSTORE_WEB_PASSWORD": "word"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment) as run:
        try:
            assert run.stdout is not None
            url, statuses = urlsplit(run.stdout.readline().split()[-1]), []
            for headers in ({}, basic(":word") | {"Host": "other.example"}, basic(":word")):
                with closing(HTTPConnection(url.netloc)) as connection:
                    connection.request("POST", "/act?action=pause&queue=localqueue", headers=SAME_ORIGIN | headers)
                    with connection.getresponse() as response:
                        statuses.append(response.status)
            run.send_signal(stop)
            _, log = run.communicate(timeout=60)
        finally:
            run.kill()
    assert (statuses, run.returncode) == ([401, 400, 303], 0)
    [line] = log.splitlines()
    assert line.endswith("pause queue='localqueue' from 127.0.0.1: 1 changed")


def test_the_demo_begins_nothing_on_a_busy_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        result = CliRunner().invoke(command_line, ["demo", "--web", "--port", port, "--dir", str(tmp_path / "demo")])
    assert str(result.exception).endswith("Pass another --port")
    assert (result.stdout, (tmp_path / "demo").exists()) == ("", False)


def test_the_demo_waits_for_doctor_before_it_removes_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    files, waits = [], []
    monkeypatch.setattr("qstore.cli.demo.serve", lambda _, __, file, **___: files.append(Path(file)))
    monkeypatch.setattr(AsgiDashboard, "close", lambda _, timeout=None: waits.append((timeout, files[0].exists())))
    assert CliRunner().invoke(command_line, ["demo", "--web", "--port", "0"]).exit_code == 0
    assert (waits, files[0].exists()) == ([(None, True)], False)
