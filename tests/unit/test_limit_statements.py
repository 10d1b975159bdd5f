"""The statement that wakes calls on PostgreSQL repeats statements of the queues, and must not drift from them."""

import pytest
from sqlalchemy import MetaData, create_engine

import qstore
from qstore.backends.sql import is_chosen
from qstore.calls.limits.postgresql import _make_due
from qstore.localqueue.postgresql import statements as localqueue
from qstore.transport.postgresql import statements as transport


def without_spaces(text):
    return "".join(text.split())


@pytest.mark.parametrize(("queue", "store"), [("default", localqueue), ("orders", transport)], ids=["id", "seq"])
def test_a_wake_up_ends_a_delay_as_the_queue_does(tmp_path, queue, store):
    engine = create_engine(f"sqlite:///{tmp_path}/unused.sqlite")
    stores = qstore.Tasks(MetaData(), ordered_queues=["orders"]).call_stores(engine)
    _, [messages, groups] = stores.tables_of(queue, "messages", "groups")
    woken = f"ARRAY(SELECT message_id FROM woken WHERE queue = '{queue}')"
    repeated = without_spaces(_make_due(stores, queue, "due"))
    for column in ("id", "seq", "head"):
        repeated = repeated.replace(without_spaces(f"{column} = ANY ({woken})"), without_spaces(is_chosen(column)))
    before, _, last_query = repeated.replace("due_groups", "g").partition("dueAS(")
    as_statement = (f"WITH{before.removesuffix(',')}" if before else "") + last_query.removesuffix(")")

    assert as_statement == without_spaces(store.MAKE_DUE.text.format(messages=messages, groups=groups))
