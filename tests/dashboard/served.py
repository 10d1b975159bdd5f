"""Servers on loopback for the browser tests. Each context manager returns the URL of its dashboard."""

import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from threading import Thread
from typing import Any

import uvicorn
from fastapi import FastAPI
from flask import Flask
from sqlalchemy import Engine
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.serving import ThreadedWSGIServer

from qstore import dashboard

MOUNT = "/admin/queues"


@contextmanager
def by_the_command(engine: Engine) -> Iterator[str]:
    command = [sys.executable, "-m", "qstore", "web", str(engine.url.database), "--port=0", "--allow-changes"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            [url] = re.findall(r"http://\S+", process.stdout.readline())
            yield url
        finally:
            process.terminate()


@contextmanager
def in_fastapi(engine: Engine) -> Iterator[str]:
    app = FastAPI()
    with (
        closing(dashboard.asgi(engine, authorize=lambda _: "write")) as mounted,
        socket.create_server(("127.0.0.1", 0)) as listening,
    ):
        app.mount(MOUNT, mounted)
        server = uvicorn.Server(uvicorn.Config(app, ws="none", log_config=None, timeout_graceful_shutdown=5))
        url = f"http://127.0.0.1:{listening.getsockname()[1]}{MOUNT}"
        thread = Thread(target=server.run, args=([listening],))
        thread.start()
        try:
            yield url
        finally:
            server.should_exit = True
            thread.join()


@contextmanager
def in_flask(engine: Engine) -> Iterator[str]:
    app: Any = Flask(__name__)
    with closing(dashboard.wsgi(engine, authorize=lambda _: "write")) as mounted:
        app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {MOUNT: mounted})
        with serving(app) as origin:
            yield origin + MOUNT


@contextmanager
def serving(app: Any) -> Iterator[str]:
    """Serve any WSGI application."""
    with ThreadedWSGIServer("127.0.0.1", 0, app) as server:
        server.daemon_threads = False  # so that the end waits for running requests
        thread = Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.port}"
        finally:
            server.shutdown()
            thread.join()
