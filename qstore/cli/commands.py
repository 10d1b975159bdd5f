"""The program with all commands, for the help, for completion, and to suggest a command after a typo."""

from qstore.cli.group import NAMES, create_app

app = create_app(NAMES)
