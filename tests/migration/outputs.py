"""What migrations print and log."""

import json
from typing import Any

from typer.testing import CliRunner

from qstore.cli import app


def command(*arguments: object) -> Any:
    result = CliRunner().invoke(app, ["migrate", *map(str, arguments), "--json"], catch_exceptions=False)
    return json.loads(result.stdout)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "qstore.alembic"]
