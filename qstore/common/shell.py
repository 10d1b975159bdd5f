"""Writes parts of commands that a user can paste: for a POSIX shell, or on Windows for PowerShell."""

import re
import shlex
import sys

IS_POWERSHELL = sys.platform == "win32"

_PLAIN_IN_POWERSHELL = re.compile(r"[\w:\\/.+=-]+")

_SINGLE_QUOTE = re.compile("['\u2018-\u201b]")
"""PowerShell also takes the typographic single quotes for the end of a quoted text."""


def quote(text: str) -> str:
    """Return a text as one argument, in which the shell replaces nothing."""
    if not IS_POWERSHELL:
        return shlex.quote(text)
    if _PLAIN_IN_POWERSHELL.fullmatch(text):
        return text
    doubled = _SINGLE_QUOTE.sub(r"\g<0>\g<0>", text)
    return f"'{doubled}'"


def variable(name: str) -> str:
    """Return the value of an environment variable as one argument."""
    return f"$env:{name}" if IS_POWERSHELL else f'"${name}"'
