"""The first topic of a process can be created in a listener of a session, while that session commits."""

import subprocess
import sys

import pytest

from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from sqlalchemy import MetaData, NullPool, create_engine, event, text
from sqlalchemy.orm import Session
import qstore

url, name, order = sys.argv[1:]

def publish(session):
    topic = stores.localkv(engine).topic("news", str)
    if name == "before_commit":
        topic = topic.within(session)
    topic.publish("changed")

if order == "before mount":
    event.listen(Session, name, publish)
metadata = MetaData()
stores = qstore.mount(metadata, stores="localkv")
if order == "after mount":
    event.listen(Session, name, publish)
engine = create_engine(url, poolclass=NullPool)
metadata.create_all(engine)
for _ in range(2):
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        session.commit()
print(*(entry.value for entry in stores.localkv(engine).topic("news", str).subscribe(after=0, wait=0)))
"""


@pytest.mark.parametrize("order", [exhaustive("before mount"), "after mount"])
@pytest.mark.parametrize("name", ["before_commit", "after_commit"])
def test_each_commit_publishes_once(tmp_path, name, order):
    command = [sys.executable, "-c", PROGRAM, f"sqlite:///{tmp_path}/shop.sqlite", name, order]
    assert subprocess.check_output(command, text=True).split() == ["changed", "changed"]


WITHOUT_TOPIC = """
from sqlalchemy import MetaData, event
from sqlalchemy.orm import Session
import qstore

class ReadOnlySession(Session):
    def flush(self, objects=None):
        raise AssertionError("a clean session does not flush")

qstore.mount(MetaData())
event.listen(ReadOnlySession, "before_commit", id)
with ReadOnlySession() as session:
    session.commit()
    assert len(session.dispatch.before_commit) == 2
"""


def test_until_the_first_topic_the_listeners_of_a_mount_change_no_commit():
    subprocess.run([sys.executable, "-c", WITHOUT_TOPIC], check=True)
