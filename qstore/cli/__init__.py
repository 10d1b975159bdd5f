"""The command line: `qstore`, or `python -m qstore`.

Exit codes: 0 success; 1 the answer is no (for example, no message was found, or a check found a problem); 2 an error,
with the reason in one line on stderr.
"""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import typer
from typer.core import TyperGroup
from typing_extensions import override

from qstore import __version__
from qstore.backends.database.errors import ERRORS, hide_passwords, in_one_line
from qstore.cli import (
    call_actions,
    calls,
    dead_letters,
    demo,
    history,
    inspect,
    keys,
    messages,
    migrate,
    operators,
    pauses,
    schedules,
    signals,
    transfer,
    web,
    work,
    workers,
)
from qstore.cli.output import echo
from qstore.errors import QstoreError, short_repr

__all__ = ["app", "run"]


class Commands(TyperGroup):
    """The group of all commands. It hides passwords in usage errors, which quote a misplaced argument."""

    @override
    def make_context(self, *arguments: Any, **named: Any) -> Any:
        with _hiding_passwords():
            return super().make_context(*arguments, **named)

    @override
    def invoke(self, ctx: Any) -> Any:
        with _hiding_passwords():
            return super().invoke(ctx)


@contextmanager
def _hiding_passwords() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # Newer versions of typer have a private copy of click, so there is no public class of usage errors to catch.
        if isinstance(message := vars(error).get("message"), str):
            vars(error)["message"] = hide_passwords(message)
        raise


app = typer.Typer(cls=Commands, no_args_is_help=True, pretty_exceptions_enable=False, rich_markup_mode=None)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"qstore {__version__}")
        raise typer.Exit


@app.callback()
def commands(
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Inspect and operate the tasks, queues and keys of qstore.

    PLACE is a SQLite file, a data directory (with a file for each store, such as localqueue.sqlite), or a URL such as
    postgresql+psycopg://host/shop. It can be the database of your application.

    Commands cover all queues of PLACE. `qstore stats` shows their names for --queue:

    \b
      mails            a named queue
      localqueue       a queue without a name (or: transport)
      shop_mails       if several prefixes have this name: the prefix
                       comes first, unless it is qstore_
      mails_transport  if both kinds of queue have this name

    --prefix limits a command to the stores and named queues of one prefix. Without --queue, a change then applies to
    the queues without a name, if there are any. A prefix other than qstore_ that has only named queues, and no other
    store, needs --prefix for their names to be recognized.

    A DURATION is in seconds (90), or has units (90s, 5m, 1h30m, 7d, 2w). Times are in UTC.

    Control characters in stored text are printed as escapes. For the exact text, use --json. If PLACE has named queues
    or several prefixes, JSON about a queue has its name in the key `queue`. The key `store` is the kind of store.

    \b
    Exit codes:
      0  success
      1  the answer is no, a check has found a problem, or the reader
         of a pipe has ended early
      2  an error, with the reason in one line on stderr
    """  # noqa: D301  click does not wrap the paragraph after \b


_READING = (inspect, calls, history, workers, web)
_CHANGING = (messages, call_actions, signals, dead_letters, pauses, operators, keys)
for module in (*_READING, *_CHANGING, work, schedules, transfer, migrate, demo):
    module.add_to(app)


def run() -> None:
    """Run the program. After an error, print the reason in one line and exit with code 2."""
    try:
        app()
    except (QstoreError, OSError, UnicodeEncodeError, MemoryError, *ERRORS) as error:
        command = sys.argv[1:3] if sys.argv[1] in GROUPS else sys.argv[1:2]
        _flush_or_drop_output()
        echo(f"qstore {' '.join(command)}: {hide_passwords(_reason(error))}", err=True)
        sys.exit(2)


def _reason(error: BaseException) -> str:
    if isinstance(error, MemoryError):
        return "there is not enough memory for this input"
    if isinstance(error, UnicodeEncodeError):
        character = error.object[error.start]
        if "\ud800" <= character <= "\udfff":
            return f"expected UTF-8, found other bytes in {short_repr(error.object)}"
        return f"the output is in {error.encoding}, which has no {character!a}. Set PYTHONIOENCODING=utf-8"
    return re.sub(r"\n\s*", " ", str(error)) if isinstance(error, QstoreError) else in_one_line(error)


def _flush_or_drop_output() -> None:
    """Flush stdout. If that fails, send the remaining output to the null device.

    Otherwise, Python would flush again at its exit, print a second error and change the exit code.
    """
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


GROUPS = ("kv", "migrate")
"""Commands that have subcommands."""
