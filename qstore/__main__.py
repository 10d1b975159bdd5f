"""The `qstore` command; `python -m qstore` is the same program."""

import sys

lazy from qstore.cli import run


def main() -> None:
    """Run the command line. If a package is missing, exit with the command that installs it."""
    try:
        run()  # imports typer, and for some commands rich. Both are optional
    except ModuleNotFoundError as error:
        if error.name not in ("typer", "rich"):
            raise
        sys.exit(f"qstore: the command line needs {error.name}, which is not installed: pip install 'qstore[cli]'")


if __name__ == "__main__":
    main()
