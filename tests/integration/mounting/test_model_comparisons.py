"""A comparison in a query of the models is right or raises. It does not silently find nothing."""

import pytest
from sqlalchemy import MetaData, bindparam, select

import qstore
from qstore.models import QueueMessage, TransportMessage


@pytest.mark.parametrize("model", [QueueMessage, TransportMessage])
def test_an_unknown_state_is_refused(model):
    with pytest.raises(qstore.InvalidInput, match=r"'in flight'.*found 'in_flight'"):
        select(model).filter_by(state="in_flight")
    with pytest.raises(qstore.InvalidInput, match="found 'queued'"):
        model.state.in_(["ready", "queued"])
    assert "LIKE" in str(model.state.like("in%"))


@pytest.mark.parametrize("column", [QueueMessage.enqueued_at, TransportMessage.lock_expiry])
def test_a_date_as_text_is_refused(column):
    with pytest.raises(qstore.InvalidInput, match="found '2026-01-01'"):
        select(column > "2026-01-01")
    assert (column > "1700000000").right.value == "1700000000"


def test_the_arguments_of_a_call_compare_like_a_payload(empty_engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task(name="note")
    def note(value: bool | int | str) -> None: ...

    metadata.create_all(empty_engine)
    values: list[bool | int | str] = [17, "ada", True]
    argument = tasks.Call.arguments["value"]
    for value in values:
        note.send(empty_engine, value=value)
    with empty_engine.connect() as connection:
        for value in values:
            assert connection.scalars(select(argument).where(argument == value)).all() == [value]


def test_between_compares_the_bytes_of_each_collated_column(empty_engine):
    tasks = qstore.Tasks(metadata := MetaData(), ordered_queues=["orders"])
    metadata.create_all(empty_engine)
    tasks.localkv(empty_engine).put_many(dict.fromkeys("aBbd", b""))
    key = tasks.stores.KvEntry.key
    columns = [it for table in metadata.tables.values() for it in table.c if it.name in ("key", "group_id")]
    assert {it.name for it in columns} == {"key", "group_id"}
    with empty_engine.connect() as connection:
        for column in [*columns, tasks.Schedule.key, tasks.Call.group]:
            assert connection.scalars(select(column).where(column.between("0", "1"))).all() == []
        keys = select(key).order_by(key)
        assert connection.scalars(keys.where(key.between("a", "c"))).all() == ["a", "b"]
        assert connection.scalars(keys.where(~key.between(bindparam("low"), "c")), {"low": "a"}).all() == ["B", "d"]
