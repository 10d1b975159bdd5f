"""Converts paths, data directories and URLs to SQLAlchemy URLs."""

from __future__ import annotations

import os
import re
from typing import Literal

from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError

from qstore.backends.postgresql.pooler import pooled_url
from qstore.backends.sqlite.engine import refuse_memory
from qstore.backends.sqlite.probe import ASYNC_TURSO, TURSO
from qstore.errors import BackendUnsupported, InvalidInput, InvalidType
from qstore.validation import check_choice, check_text

Target = str | os.PathLike[str] | URL
"""A path, a SQLAlchemy URL in a string, or a URL object."""

FileBackend = Literal["sqlite", "turso"]
"""The library that opens files: SQLite (`sqlite3`) or turso (extra `turso`)."""

_OF_TURSO = ("sqlite+turso", TURSO, ASYNC_TURSO)

_URL = re.compile(r"[A-Za-z][A-Za-z0-9_]*(\+[A-Za-z0-9_]+)?://")


def of_store(target: Target, store: str, backend: FileBackend = "sqlite", *, pooled: bool = False) -> URL:
    """Return the URL of a store's database. A path can name a file, or a directory with a file for each store.

    If nothing exists at the path, it names a directory if it ends with a slash or has no suffix. `pooled`: connect
    through PgBouncer.
    """
    if pooled:
        return pooled_url(of_file(target, backend))
    if _given_url(target) is None:
        path = _path(target)
        is_new_directory = os.fspath(target).endswith(("/", os.sep)) or not os.path.splitext(path)[1]  # type: ignore[arg-type]  # it is no URL
        if os.path.isdir(path) or (is_new_directory and not os.path.lexists(path)):
            return of_file(os.path.join(path, f"{store}.sqlite"), backend)
    return of_file(target, backend)


def of_file(target: Target, backend: FileBackend = "sqlite") -> URL:
    """Return the URL of a target. The path of a file becomes absolute. `backend`: the library that opens a file."""
    url = _given_url(target)
    driver = _driver(backend, url)
    if url is None:
        return URL.create(driver, database=_path(target))
    if url.get_backend_name() == "postgresql":
        return _of_server(url)
    if url.get_backend_name() == "postgres":
        raise BackendUnsupported("expected postgresql://, found postgres://, which SQLAlchemy does not support")
    if url.get_backend_name() != "sqlite":
        raise BackendUnsupported(
            f"qstore does not support {url.get_backend_name()}. This version supports sqlite and postgresql"
        )
    if url.drivername not in ("sqlite", "sqlite+pysqlite", "sqlite+aiosqlite", *_OF_TURSO):
        raise BackendUnsupported(
            f"this version of qstore opens sqlite:/// and sqlite+turso:///, not {url.drivername}:///"
        )
    refuse_memory(url.database)
    if url.query:
        raise InvalidInput(
            "target",
            f"expected a SQLite URL without parameters, found {', '.join(url.query)}. Pass a path in place of the URL",
        )
    return url.set(drivername=driver, database=os.path.abspath(url.database or ""))


def _driver(backend: FileBackend, url: URL | None) -> str:
    """Return the driver name for a file, from its URL or from `backend`."""
    check_choice("backend", backend, ("sqlite", "turso"))
    if url is not None and backend == "turso" and url.get_backend_name() != "sqlite":
        raise InvalidInput(
            "backend", f"turso can only open files, found a URL for {url.get_backend_name()}. Omit this argument"
        )
    return TURSO if backend == "turso" or (url is not None and url.drivername in _OF_TURSO) else "sqlite"


def _of_server(url: URL) -> URL:
    if url.drivername == "postgresql":
        return url.set(drivername="postgresql+psycopg")
    if url.get_driver_name() not in ("psycopg", "asyncpg"):
        raise BackendUnsupported(f"expected the driver psycopg or asyncpg, found {url.get_driver_name()}")
    return url


def _given_url(target: Target) -> URL | None:
    if isinstance(target, URL):
        return target
    if isinstance(target, str) and _URL.match(target):
        if target.partition("?")[0].count("@") > 1:
            # SQLAlchemy would take a part of the password for the host, and the error of the DNS lookup would show it.
            raise InvalidInput("target", "found more than one @ in the URL. In a user, password or database, write %40")
        try:
            return make_url(target)
        except (ArgumentError, ValueError) as error:  # ValueError: the port is not a number
            raise InvalidInput("target", "expected a SQLAlchemy URL or a path, found an invalid URL") from error
    return None


def _path(target: Target) -> str:
    path = os.fspath(target) if isinstance(target, os.PathLike) else target
    if not isinstance(path, str):
        raise InvalidType.of("target", target, "a path (str or os.PathLike), or a SQLAlchemy URL")
    check_text("target", path)
    refuse_memory(path)
    return os.path.abspath(path)
