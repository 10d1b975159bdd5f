"""Runs SQL with the command-line client of each database, which knows nothing of qstore."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support import postgres

SEPARATOR = "\t"


def _installed(program):
    if shutil.which(program) is None:
        pytest.skip(f"the program {program} is not installed")
    return program


def _sqlite_client():
    """CI preloads the oldest SQLite into Python, and the client refuses to run with another version than its own."""
    client = _installed("sqlite3")
    return ["env", "-u", "LD_PRELOAD", client] if "LD_PRELOAD" in os.environ else [client]


def _command(url):
    if url.get_backend_name() == "sqlite":
        return [*_sqlite_client(), "-bail", "-separator", SEPARATOR, "-nullvalue", "NULL", url.database]
    if url.get_backend_name() == "postgresql":
        output = ["-Atq", "-F", SEPARATOR, "-P", "null=NULL"]
        return [postgres.program("psql"), "-X", "-v", "ON_ERROR_STOP=1", *output, _address(url)]
    output = ["--batch", "--raw", "--skip-column-names", "--default-character-set=utf8mb4"]
    return [_mysql_client(), *_mysql_login(url), *output, url.database]


def _address(url):
    return url.set(drivername="postgresql").render_as_string(hide_password=False)


def _mysql_client():
    return _installed(os.environ.get("QSTORE_TEST_MYSQL_CLIENT", "mysql"))


def _mysql_login(url):
    login = [f"--host={url.host}", f"--port={url.port}", f"--user={url.username}", f"--password={url.password or ''}"]
    return ["--no-defaults", *login]


def dump(url):
    """Return a backup of a database as a script, made with the database's own tool."""
    if url.get_backend_name() == "sqlite":
        command = [*_sqlite_client(), url.database, ".dump"]
    elif url.get_backend_name() == "postgresql":
        command = [postgres.program("pg_dump"), _address(url)]
    else:
        client = Path(shutil.which(_mysql_client()) or "")
        program = client.with_name("mariadb-dump" if client.name == "mariadb" else "mysqldump")
        command = [program, *_mysql_login(url), "--single-transaction", url.database]
    return subprocess.run(command, capture_output=True, check=True, timeout=100).stdout.decode()


def run_in_client(url, script):
    """Run a script, and return the rows that the client has printed, as lists of texts."""
    done = subprocess.run(_command(url), input=script.encode(), capture_output=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr.decode()
    return [line.split(SEPARATOR) for line in done.stdout.decode(errors="replace").splitlines()]
