"""The applications of the tests of tasks."""

import pytest

from tests.calls.scene import Scene
from tests.support.application import BOTH_KINDS
from tests.tasks.conftest import app, each_app, each_database, on_server, tasks_database, tasks_file

__all__ = ["app", "each_app", "each_database", "on_server", "tasks_database", "tasks_file"]


@pytest.fixture(params=BOTH_KINDS)
def scene(each_app, request):
    """Each kind of queue, on both databases, with sync and async binds."""
    return Scene(each_app, request.param)


@pytest.fixture(params=BOTH_KINDS)
def sync_scene(each_database, request):
    """Each kind of queue, on both databases."""
    return Scene(each_database, request.param)
