"""A chat server on a socket of the test: `python -m tests.topics.socketio_servers KIND URL FILE_DESCRIPTOR`."""

import socket
import sys


def serve_flask(async_mode, url, listener):
    from flask import Flask
    from flask_socketio import SocketIO

    from qstore.contrib.socketio import QstoreManager

    app = Flask(__name__)
    server = SocketIO(app, async_mode=async_mode, client_manager=QstoreManager(url))
    server.on_event("say", lambda text: server.emit("said", text))
    server.on_event("ask", lambda sid: server.call("question", to=sid))
    if async_mode == "gevent":
        from gevent.pywsgi import WSGIServer  # type: ignore[import-untyped]  # gevent has no types

        WSGIServer(socket.socket(fileno=listener), app, log=None).serve_forever()
    else:
        from werkzeug.serving import make_server

        make_server("127.0.0.1", 0, app, threaded=True, fd=listener).serve_forever()


def serve_asgi(url, listener):
    import socketio
    import uvicorn

    from qstore.contrib.socketio import AsyncQstoreManager

    server = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncQstoreManager(url))

    @server.event
    async def say(_sid, text):
        await server.emit("said", text)

    @server.event
    async def ask(_sid, sid):
        return await server.call("question", to=sid)

    uvicorn.run(socketio.ASGIApp(server), fd=listener, log_level="warning")


if __name__ == "__main__":
    kind, url, listener = sys.argv[1:]
    if kind == "gevent":
        from gevent import monkey  # type: ignore[import-untyped]  # gevent has no types

        monkey.patch_all()
    if kind == "asgi":
        serve_asgi(url, int(listener))
    else:
        serve_flask(kind, url, int(listener))
