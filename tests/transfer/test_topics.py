"""Topics move with the localkv, and their ids stay valid."""

import pytest

from qstore import LocalKvRepository
from qstore.transfer import copy, export, import_
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


def move(source, target, file):
    if file is None:
        copy(source, target)
    else:
        export(source, file)
        import_(file, target)


@pytest.mark.parametrize("through_file", [False, True])
@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_a_subscriber_resumes_in_the_other_database_and_back(database, through_file, tmp_path):
    with LocalKvRepository.open(tmp_path / "first") as kv:
        topic = kv.topic("room:1", str)
        topic.publish("seen")
        after = topic.last_id()
        topic.publish("first")

    with empty_database(database, tmp_path / "second.sqlite") as engine:
        url = engine.url.render_as_string(hide_password=False)
        move(tmp_path / "first", url, tmp_path / "there.jsonl" if through_file else None)
        with LocalKvRepository.open(url, create=False) as kv:
            kv.topic("room:1", str).publish("second")
        move(url, tmp_path / "third", tmp_path / "back.jsonl" if through_file else None)

    with LocalKvRepository.open(tmp_path / "third", create=False) as kv:
        topic = kv.topic("room:1", str)
        topic.publish("third")
        entries = [(entry.id - after, entry.value) for entry in topic.subscribe(after=after, wait=0)]
    assert entries == [(1, "first"), (2, "second"), (3, "third")]
