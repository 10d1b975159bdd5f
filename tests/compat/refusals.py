"""Checks the error for a missing name."""

import re
from importlib.metadata import version

import pytest

from qstore import BackendUnsupported


def refusal(package, name):
    """Return a context manager that expects an error with the package, its version and the name."""
    return pytest.raises(BackendUnsupported, match=rf"{package} {re.escape(version(package))}\b.*{re.escape(name)}")
