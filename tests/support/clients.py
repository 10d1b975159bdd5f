"""Runs SQL with the command-line client of each database, which knows nothing of qstore."""

import os
import shutil
import subprocess

import pytest

from tests.support import postgres

SEPARATOR = "\t"


def _installed(program):
    if shutil.which(program) is None:
        pytest.skip(f"the program {program} is not installed")
    return program


def _command(url):
    if url.get_backend_name() == "sqlite":
        return [_installed("sqlite3"), "-bail", "-separator", SEPARATOR, "-nullvalue", "NULL", url.database]
    if url.get_backend_name() == "postgresql":
        address = url.set(drivername="postgresql").render_as_string(hide_password=False)
        output = ["-Atq", "-F", SEPARATOR, "-P", "null=NULL"]
        return [postgres.program("psql"), "-X", "-v", "ON_ERROR_STOP=1", *output, address]
    program = _installed(os.environ.get("QSTORE_TEST_MYSQL_CLIENT", "mysql"))
    login = [f"--host={url.host}", f"--port={url.port}", f"--user={url.username}", f"--password={url.password or ''}"]
    output = ["--batch", "--raw", "--skip-column-names", "--default-character-set=utf8mb4"]
    return [program, "--no-defaults", *login, *output, url.database]


def run_in_client(url, script):
    """Run a script, and return the rows that the client has printed, as lists of texts."""
    done = subprocess.run(_command(url), input=script.encode(), capture_output=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr.decode()
    return [line.split(SEPARATOR) for line in done.stdout.decode(errors="replace").splitlines()]
