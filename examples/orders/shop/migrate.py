"""Upgrade the database: `python -m shop.migrate`. This is the same as `alembic upgrade head`."""

from pathlib import Path

from alembic import command
from alembic.config import Config

__all__ = ["main"]


def main() -> None:
    """Create or upgrade all tables."""
    command.upgrade(Config(Path(__file__).parents[1] / "alembic.ini"), "head")


if __name__ == "__main__":
    main()
