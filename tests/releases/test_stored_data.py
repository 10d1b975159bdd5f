"""What a release has stored opens, whole, with the checkout. `stored/cases.py` lists what must hold."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.stored.ways import FIRST_STORED_BY, WAYS
from tests.releases.versions import RELEASES, run_with
from tests.support import postgres
from tests.support.marks import exhaustive_except

pytestmark = [pytest.mark.postgresql, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    """The URL of the PostgreSQL server. The database of an application has the name of its directory."""
    yield postgres.server().set(drivername="postgresql+psycopg").render_as_string(hide_password=False)
    with postgres.connect(postgres.server()) as connection:
        for directory in tmp_path.glob("db_*"):
            connection.execute(f"DROP DATABASE IF EXISTS {directory.name} WITH (FORCE)".encode())


@pytest.mark.exhaustive_if(part="sqlite pauses")
@pytest.mark.parametrize(
    "part", exhaustive_except(["files", "postgresql calls", "sqlite pauses"], dict.fromkeys(way.part for way in WAYS))
)
def test_stores_of_a_release_keep_their_rows_and_work(
    release: str, release_site: Path, checkout_site: Path, part: str, server: str, tmp_path: Path
) -> None:
    first = FIRST_STORED_BY.get(part.partition(" ")[2], RELEASES[0])
    if RELEASES.index(release) < RELEASES.index(first):
        pytest.skip(f"the releases before {first} do not store this")
    if part == "turso":
        pytest.importorskip("turso", reason="the extra test-all contains it")
    run_with(release_site, "tests.releases.stored", "write", part, server, cwd=tmp_path)
    run_with(checkout_site, "tests.releases.stored", "read", part, server, cwd=tmp_path)
    results = json.loads((tmp_path / "results.json").read_text())
    assert results
    failures = [f"{case}\n{failure}" for case, failure in results.items() if failure is not None]
    assert not failures, "\n".join(failures)
