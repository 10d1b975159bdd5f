"""Finds the directory with qstore's Alembic environment and revisions."""

from importlib.resources import files
from pathlib import Path


def migrations_directory() -> Path:
    """Return the directory of `qstore.migrations`, which an installation puts into the package."""
    try:
        return Path(str(files("qstore.migrations")))
    except ModuleNotFoundError:  # Python was started in a clone, whose folder `qstore` hides the installed package
        return Path(__file__).parents[2] / "migrations"
