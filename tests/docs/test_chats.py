"""The chats of the guide to topics work on two server processes, which the commands of the guide start."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import pytest

from tests.support.conditions import PATIENCE
from tests.support.manual import DOCS, blocks_of
from tests.support.programs import run
from tests.support.systems import only_unix

pytestmark = [pytest.mark.slow, only_unix("the servers inherit their sockets")]

BLOCKS = blocks_of(DOCS / "topics.md")
COMMANDS = [line for block in BLOCKS if block.language == "sh" for line in block.code.splitlines()]


def save_files(directory):
    for block in BLOCKS:
        if block.title:
            (directory / block.title).write_text(block.code, encoding="utf-8")
    create_tables = shlex.split(COMMANDS[0])
    assert run(*create_tables[1:], cwd=directory).returncode == 0


@contextmanager
def servers(program, directory):
    """Save the files of the guide, and run its commands for a server program. Yields the ports."""
    pytest.importorskip(program, reason="the extra test-all contains it")
    save_files(directory)
    with ExitStack() as stack:
        commands = [command for command in COMMANDS if command.startswith(program)]
        yield [stack.enter_context(server(command, directory)) for command in commands]


@contextmanager
def server(command, directory):
    """Run a command on a free port, in place of its own."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = re.sub(r"--port \S+", f"--fd {listener.fileno()}", command)
        command = re.sub(r"--bind \S+", f"--bind fd://{listener.fileno()}", command)
        words = [sys.executable, "-m", *shlex.split(command)]
        # gunicorn creates a control socket in one of these directories.
        environment = os.environ | {"HOME": str(directory), "XDG_RUNTIME_DIR": str(directory)}
        with subprocess.Popen(
            words, cwd=directory, env=environment, pass_fds=[listener.fileno()], start_new_session=True
        ) as process:
            try:
                yield listener.getsockname()[1]
            finally:
                os.killpg(process.pid, signal.SIGKILL)  # gunicorn has a child


@contextmanager
def response_to(port, method, path, body=None, **headers):
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as client:
        client.request(method, path, body and json.dumps(body), {"Content-Type": "application/json", **headers})
        with client.getresponse() as response:
            assert response.status == 200
            yield response


def next_event(stream):
    lines = iter(lambda: stream.readline().decode().rstrip("\n"), "")
    return dict(line.split(":", 1) for line in lines)


def test_the_chat_with_server_sent_events_resumes_on_the_other_server(tmp_path):
    pytest.importorskip("fastapi", reason="the extra test-all contains it")
    with servers("uvicorn", tmp_path) as (first, second):

        def say(text):
            with response_to(first, "POST", "/messages", {"text": text}):
                pass

        say("one")
        with response_to(second, "GET", "/messages") as response:
            state = json.load(response)
        assert state["messages"] == [{"id": 1, "text": "one"}]
        path = f"/events?after={state['after']}"
        with response_to(second, "GET", path) as stream:
            assert stream.headers["X-Accel-Buffering"] == "no"
            say("two\n\nlines")
            event = next_event(stream)
        assert json.loads(event["data"]) == {"id": 2, "text": "two\n\nlines"}
        say("three")
        with response_to(first, "GET", path, **{"Last-Event-ID": event["id"].strip()}) as stream:
            assert json.loads(next_event(stream)["data"])["text"] == "three"
        with response_to(first, "GET", "/events?after=17") as stream:
            assert next_event(stream)["event"].strip() == "reload"


def test_flask_sends_keep_alives_between_the_events(tmp_path):
    pytest.importorskip("gunicorn", reason="the extra test-all contains it")
    save_files(tmp_path)
    module = tmp_path / "sse_news.py"
    module.write_text(module.read_text().replace("keep_alive=15", "keep_alive=0.05"))
    publish = "import chat; chat.kv.topic('news', str).publish('Hello')"
    assert run("-c", publish, cwd=tmp_path).returncode == 0
    with server("gunicorn sse_news:app --bind 127.0.0.1 --threads 4", tmp_path) as port:
        with response_to(port, "GET", "/events/0") as stream:
            _, event, comment = (next_event(stream) for _ in range(3))
        assert (json.loads(event["data"]), comment) == ("Hello", {"": " keep-alive"})
        with response_to(port, "GET", "/events/0", **{"Last-Event-ID": "17"}) as stream:
            next_event(stream)
            assert next_event(stream)["event"].strip() == "reload"


def test_the_chat_with_flask_socketio_reaches_the_other_server(tmp_path):
    pytest.importorskip("flask_socketio", reason="the extra test-all contains it")
    import socketio

    with servers("gunicorn", tmp_path) as ports, ExitStack() as stack:
        clients = [stack.enter_context(socketio.SimpleClient(request_timeout=PATIENCE)) for _ in ports]
        for client, port in zip(clients, ports, strict=True):
            client.connect(f"http://127.0.0.1:{port}", transports=["websocket"], wait_timeout=PATIENCE)
        clients[0].emit("say", "Hello")
        assert [client.receive(PATIENCE) for client in clients] == [["said", "Hello"]] * 2
