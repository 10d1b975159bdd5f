"""The group to which the commands are added, with the options and the help of `qstore` itself."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Annotated, Any, override

import typer
from typer.core import TyperGroup

from qstore import __version__
from qstore.common.passwords import hide_passwords
lazy from qstore.cli import (
    call_actions,
    calls,
    check,
    dead_letters,
    demo,
    doctor,
    explain,
    history,
    keys,
    messages,
    migrate,
    operators,
    pauses,
    peek,
    schedules,
    signals,
    stats,
    transfer,
    views,
    web,
    work,
    workers,
)

SECTIONS = {
    "Inspect": ("stats", "watch", "peek", "explain", "doctor", "web", "views"),
    "Tasks and workers": ("work", "check", "calls", "cancel", "retry", "signal", "schedules", "history", "workers"),
    "Queues": ("send", "publish", "receive", "ack", "release", "delete", "purge", "dead-letters", "pause", "resume"),
    "Keys": ("kv",),
    "Tables and backups": ("migrate", "repair", "export", "import", "copy"),
    "Try it": ("demo",),
}
"""The commands under each heading of `qstore --help`."""

NAMES = tuple(name for names in SECTIONS.values() for name in names)
"""The names of all commands."""

EPILOG = """\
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
"""
"""The end of `qstore --help`. click does not wrap a paragraph that begins with a backspace."""


def create_app(names: Iterable[str]) -> typer.Typer:
    """Return a program that has these commands. This imports only their modules."""
    app = typer.Typer(cls=Commands, no_args_is_help=True, pretty_exceptions_enable=False, rich_markup_mode=None)
    app.callback(epilog=EPILOG)(commands)
    for module in dict.fromkeys(map(_module_of, names)):
        module.add_to(app)
    return app


def _module_of(name: str) -> ModuleType:  # noqa: C901  one case for each module
    """Import the module of a command. A dict of the modules would resolve all lazy imports at once."""
    match name:
        case "stats" | "watch":
            return stats
        case "peek":
            return peek
        case "explain":
            return explain
        case "doctor":
            return doctor
        case "web":
            return web
        case "views":
            return views
        case "work":
            return work
        case "check":
            return check
        case "calls":
            return calls
        case "cancel" | "retry":
            return call_actions
        case "signal":
            return signals
        case "schedules":
            return schedules
        case "history":
            return history
        case "workers":
            return workers
        case "send" | "publish" | "receive" | "ack" | "purge":
            return messages
        case "release" | "delete":
            return operators
        case "dead-letters":
            return dead_letters
        case "pause" | "resume":
            return pauses
        case "kv":
            return keys
        case "migrate":
            return migrate
        case "repair" | "export" | "import" | "copy":
            return transfer
        case "demo":
            return demo
    raise KeyError(name)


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

    @override
    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the commands by section, and then the options."""
        width = max(map(len, self.commands))
        for heading, names in SECTIONS.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(formatter.width - width - 6))
                for name in names
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)
        with formatter.section("Options"):
            formatter.write_dl([row for option in self.get_params(ctx) if (row := option.get_help_record(ctx))])


@contextmanager
def _hiding_passwords() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # Newer versions of typer have a private copy of click, so there is no public class of usage errors to catch.
        if isinstance(message := vars(error).get("message"), str):
            vars(error)["message"] = hide_passwords(message)
        raise


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"qstore {__version__}")
        raise typer.Exit


def commands(
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Inspect and operate the tasks, queues and keys of qstore."""
