"""Fixtures with the releases and the checkout."""

from pathlib import Path

import pytest

from tests.releases.versions import CHECKED, RELEASES, ROOT, lay_out, need_commit, unpack
from tests.support.marks import exhaustive_except


@pytest.fixture(scope="session", params=exhaustive_except(RELEASES[-1:], CHECKED))
def release(request: pytest.FixtureRequest) -> str:
    """The commit of each checked release."""
    need_commit(request.param)
    return str(request.param)


@pytest.fixture(scope="session")
def release_site(release: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory from which the release can be imported. Its source tree is in `source`."""
    site = tmp_path_factory.mktemp(release)
    return lay_out(unpack(release, site / "source"), site)


@pytest.fixture(scope="session")
def checkout_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory from which the code of the checkout can be imported."""
    return lay_out(ROOT, tmp_path_factory.mktemp("checkout"))
