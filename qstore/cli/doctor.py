"""The command `qstore doctor`."""

from dataclasses import asdict

import typer

from qstore.cli.output import Json, Place, Prefix, Queue, Schema, echo_lines, naming_of, print_json, shell_commands
from qstore.explore.doctor import doctor as examine


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(doctor)


def doctor(place: Place, queue: Queue = None, json: Json = False, prefix: Prefix = None, schema: Schema = None) -> None:
    """List problems of the stores, and how to fix them.

    The command also checks their database. It never writes.

    Exit code 1 if there is a problem. Hints come last, and do not change the exit code.
    """
    findings = examine(place, naming=naming_of(prefix, schema), queue=queue)
    has_problems = any(finding.severity == "problem" for finding in findings)
    commands = [shell_commands(finding.command, place, prefix, schema) for finding in findings]
    if json:
        found = zip(findings, commands, strict=True)
        print_json([{**asdict(finding), "command": command} for finding, command in found])
    else:
        if not has_problems:
            typer.echo("No problems found.")
        for finding, command in zip(findings, commands, strict=True):
            echo_lines(str(finding), command)
    raise typer.Exit(1 if has_problems else 0)
