"""A session publishes during its commit, and locks its topics last and in one order."""

import re

import pytest
from sqlalchemy import MetaData, create_engine, event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import LocalKvRepository, StoreBusy, Tasks
from qstore.backends import commit_writes
from tests.support.application import Note, Own
from tests.support.conditions import wait_until
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed


@pytest.fixture
def engine(kv_url):
    with disposed(create_engine(kv_url)) as engine:
        yield engine


def values(topic):
    return [entry.value for entry in topic.subscribe(after=0, wait=0)]


def test_only_the_entries_of_committed_transactions_and_savepoints_are_published(engine, caplog):
    topic = LocalKvRepository(engine).topic("room", str)
    session = scoped_session(sessionmaker(engine))
    joined = topic.within(session)
    joined.publish("rolled back")
    session.rollback()
    joined.publish("second")
    with session.begin_nested():
        joined.publish("third")
    savepoint = session.begin_nested()
    joined.publish("in a rolled-back savepoint")
    savepoint.rollback()
    topic.publish("first")  # the open session has locked nothing
    session.commit()
    assert caplog.messages == []
    joined.publish("forgotten")
    session.remove()
    assert values(topic) == ["first", "second", "third"]
    assert "entries for the topics 'room' were not published" in caplog.text


def test_a_connection_publishes_at_once_and_can_roll_back(engine):
    topic = LocalKvRepository(engine).topic("room", int)
    with engine.connect() as connection:
        topic.within(connection).publish(1)
        assert values(topic.within(connection)) == [1]
        connection.rollback()
    assert (topic.last_id(), values(topic)) == (0, [])


def test_topics_are_written_after_the_deferred_sends_and_sorted(tmp_path):
    metadata, written = MetaData(), []
    tasks = Tasks(metadata)

    @tasks.task
    def confirm(name: str) -> None: ...

    def note(_connection, _cursor, statement, parameters, *_):
        if statement.startswith("INSERT"):
            written.extend(re.findall(r"call \d|qstore:topic:\w", str(parameters)))

    with disposed(create_engine(f"sqlite:///{tmp_path}/app.sqlite")) as engine:
        metadata.create_all(engine)
        event.listen(engine, "before_cursor_execute", note)
        kv = tasks.stores.localkv(engine)
        with Session(engine) as session, session.begin():
            for number, name in enumerate("bab"):
                kv.topic(name, int, ttl=60 + number).within(session).publish(number)
                confirm.send_on_commit(session, f"call {number}")
        assert list(dict.fromkeys(written)) == ["call 0", "call 1", "call 2", "qstore:topic:a", "qstore:topic:b"]
        assert values(kv.topic("b", int)) == [0, 2]


def test_the_first_topic_of_a_process_can_be_used_in_the_flush_of_a_commit(tmp_path, monkeypatch):
    with LocalKvRepository.open(tmp_path), disposed(create_engine(f"sqlite:///{tmp_path}/localkv.sqlite")) as engine:
        Own.metadata.create_all(engine)
        commit_writes.listen()
        with Session(engine) as session, session.begin():
            monkeypatch.setattr(commit_writes, "_write_for_commit", lambda _: None)  # as if it had not listened yet
            commit_writes._seen.clear()
            event.listen(session, "after_flush", lambda *_: LocalKvRepository(session).topic("room", int).publish(1))
            session.add(Note(text="changed"))
        assert values(LocalKvRepository(engine).topic("room", int)) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)
def test_a_second_commit_after_a_lock_timeout_publishes_nothing(engine):
    first, second = (LocalKvRepository(engine).topic(name, str) for name in "ab")
    limit = "SET lock_timeout = 50" if engine.name == "postgresql" else "SET innodb_lock_wait_timeout = 1"
    with engine.connect() as holder, Session(engine) as session:
        second.within(holder).publish("held")
        session.execute(text(limit))
        for topic in (first, second):
            topic.within(session).publish("twice?")
        with pytest.raises(StoreBusy):
            session.commit()
        holder.commit()
        with pytest.raises(StoreBusy, match="Roll back"):
            session.commit()
        session.rollback()
        first.within(session).publish("repeated")
        session.commit()
    assert (values(first), values(second)) == (["repeated"], ["held"])


@pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)
def test_a_publish_needs_few_statements(engine):
    topic, statements, counts = LocalKvRepository(engine).topic("room", int), [], []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    for number in range(9):
        statements.clear()
        topic.publish(number)
        counts.append(len(statements))
    usual = sorted(counts)[4]  # the others can include a sweep, or a check for listeners
    assert usual == (1 if engine.name == "postgresql" else 5)


@pytest.mark.slow
def test_a_store_with_only_topics_stops_growing(engine):
    kv = LocalKvRepository(engine)
    with Session(engine) as session, session.begin():
        for number in range(50):
            kv.topic("old", int, ttl=0.001).within(session).publish(number)
    wait_until(lambda: not list(kv.iter_prefix("qstore:entry:old:")))
    with Session(engine) as session, session.begin():
        for number in range(64):
            kv.topic("new", int).within(session).publish(number)
    assert kv.purge_expired() == 0
