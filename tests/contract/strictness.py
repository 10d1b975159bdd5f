"""What the default of `strict` lets a test expect."""

from contextlib import AbstractContextManager, nullcontext

import pytest

from qstore import StaleLease, StaleReceipt
from tests.support.backends import Backend


def stale_if_joined(backend: Backend) -> AbstractContextManager[object]:
    """Expect that a block fails as stale in the caller's transaction, and that it succeeds on an engine."""
    return pytest.raises((StaleLease, StaleReceipt)) if backend.joins else nullcontext()
