"""Runs the commands on the database of an application."""

from typer.testing import CliRunner

from qstore import cli
from tests.support.cli_runner import SEPARATE_STDERR


def command(app, line, answer="", code=0):
    name, *arguments = line.split()
    url = app.engine.url.render_as_string(hide_password=False)
    done = CliRunner(**SEPARATE_STDERR).invoke(cli.app, [name, url, *arguments], input=answer)
    assert done.exit_code == code, (done.stderr, done.exception)
    return done
