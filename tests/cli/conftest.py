"""The commands use the fixtures of the code that they run."""

from tests.dashboard.conftest import queue, without_doctor
from tests.migration.conftest import upgraded_schema, url
from tests.worker.conftest import place

__all__ = ["place", "queue", "upgraded_schema", "url", "without_doctor"]
