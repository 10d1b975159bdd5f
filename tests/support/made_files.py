"""Create new files with stores only once. Each test gets a copy."""

import atexit
from functools import cache
from pathlib import Path
from shutil import rmtree
from tempfile import mkdtemp

from sqlalchemy import create_engine

from qstore import NATIVE, Naming, migrate, open_engine

HOSTS = Naming("qstore_")


def made(store: str, kv_format: str = "localkv.v1") -> Path:
    """Return a new file with one store, or with all stores mounted (`host`)."""
    return _made(store, kv_format)


@cache
def _made(store: str, kv_format: str) -> Path:
    path = _directory() / f"{store}.sqlite"
    engine = create_engine(f"sqlite:///{path}") if store == "host" else open_engine(path)
    migrate.upgrade(engine, naming=HOSTS if store == "host" else NATIVE, formats=[kv_format])
    engine.dispose()
    return path


def _directory() -> Path:
    directory = mkdtemp()
    atexit.register(rmtree, directory, ignore_errors=True)
    return Path(directory)
