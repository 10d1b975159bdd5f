"""Keeps the application's setup of logging from silencing a warning by accident."""

import logging


def keep_enabled(logger: logging.Logger) -> None:
    """Enable a logger before a warning that must not get lost. Its level and its handlers still apply.

    By default, `dictConfig` and `fileConfig` disable all loggers that exist, also in Alembic's stock `env.py`.
    """
    logger.disabled = False
