"""The typed values, locks, topics, cache entries, hits of limiters and calls of a release hold in the checkout."""

from pathlib import Path

import pytest

from tests.releases.versions import RELEASES, run_with
from tests.support.databases import empty_database

pytestmark = pytest.mark.slow

FIRST_STORED_BY = "07eb86d2"
TOPICS_FIRST_STORED_BY = "133b608f"
BOUNDED_CACHES_FIRST_STORED_BY = "d556072b"
STRICT_WORKFLOWS_FIRST_STORED_BY = "b5768e52"

DATABASES = [
    "sqlite",
    pytest.param("postgresql", marks=[pytest.mark.postgresql, pytest.mark.exhaustive]),
    pytest.param("mysql", marks=pytest.mark.mysql),
]


@pytest.mark.parametrize("database", DATABASES)
def test_keys_and_calls_of_a_release_hold(
    release: str, release_site: Path, checkout_site: Path, database: str, tmp_path: Path
) -> None:
    if RELEASES.index(release) < RELEASES.index(FIRST_STORED_BY):
        pytest.skip(f"the releases before {FIRST_STORED_BY} do not store this")
    for module in ("dogpile.cache", "flask_caching", "limits"):
        pytest.importorskip(module, reason="the extra test-all contains it")
    with empty_database(database, tmp_path / "shop.sqlite") as engine:
        url = engine.url.render_as_string(hide_password=False)
        cache_url = url.replace("shop.sqlite", "cache.sqlite")
        arguments = [url, cache_url]
        if RELEASES.index(release) >= RELEASES.index(STRICT_WORKFLOWS_FIRST_STORED_BY):
            arguments.append("--strict-workflows")
        elif RELEASES.index(release) >= RELEASES.index(BOUNDED_CACHES_FIRST_STORED_BY):
            arguments.append("--bounded-caches")
        elif RELEASES.index(release) >= RELEASES.index(TOPICS_FIRST_STORED_BY):
            arguments.append("--topics")
        run_with(release_site, "tests.releases.stored.keys_and_calls", "fill", *arguments, cwd=tmp_path)
        run_with(checkout_site, "tests.releases.stored.keys_and_calls", "use", *arguments, cwd=tmp_path)
