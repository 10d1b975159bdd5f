"""A view of stores with rows in every state."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from qstore import View
from tests.support.backends import ManualClock, parameters
from tests.support.looking import PLACES, filled, view_of


@pytest.fixture(params=parameters(PLACES))
def view(request: pytest.FixtureRequest, tmp_path: Path, clock: ManualClock) -> Iterator[View]:
    """Return a view for each kind of target, ten seconds after the stores were filled."""
    with filled(request.param, tmp_path, clock) as backend, view_of(request.param, backend, clock) as view:
        yield view
