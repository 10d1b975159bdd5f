"""A small case of `stress` on SQLite. `.ci/run` runs those on the servers, because they crash the server."""

import pytest
from sqlalchemy import make_url

from tests.topics import stress

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("topics", [3, 600])
def test_subscribers_get_exactly_the_committed_entries_despite_kills(tmp_path, topics):
    url = make_url(f"sqlite:///{tmp_path}/app.sqlite")
    happened, faults = stress.run(url, tmp_path, entries=300, topic_count=topics)
    assert faults == {}
    assert happened["kills of a publisher and a subscriber"] > 0
