"""What the fork server imports, so that its children need not."""

import gc
from importlib import import_module

MODULES = (
    *("pytest", "tests.support.backends", "tests.concurrency.workers", "tests.support.programs", "alembic.command"),
    *("qstore.cli.commands", "qstore.migrate.runner", "qstore.mounting", "qstore.transfer", "qstore.explore.view"),
    *("qstore.tasks.registry", "qstore.tasks.running.worker", "qstore.worker.async_worker"),
    *("sqlalchemy.dialects.postgresql", "sqlalchemy.dialects.sqlite", "rich.console", "rich.progress", "rich.table"),
)

for name in MODULES:
    import_module(name)
gc.freeze()  # otherwise, a collection in a child copies all pages of memory
gc.set_threshold(50_000)
