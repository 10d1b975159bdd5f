"""Strict acks, what their errors tell, and messages that are given back with a delay."""

import pickle
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.orm import Session

from qstore import InvalidInput, LocalQueueRepository, StaleLease, StaleReceipt
from tests.contract.strictness import stale_if_joined
from tests.support.backends import MOUNTED, Backend, ManualClock
from tests.support.hosts import Host

STALE: Any = (StaleLease, StaleReceipt)
both_queues = pytest.mark.parametrize("store", ["transport", "localqueue"])


def filled(backend: Backend, store: str, clock: ManualClock, count: int = 1) -> Any:
    if store == "transport":
        transport = backend.transport(clock=clock, event_type=str)
        transport.publish_many([(f"group {number}", "text") for number in range(count)])
        return transport
    queue = backend.localqueue(clock=clock)
    queue.send_many(["text"] * count)
    return queue


def take(queue: Any, store: str) -> Any:
    return queue.claim("worker") if store == "transport" else next(iter(queue.receive()), None)


def id_of(message: Any) -> int:
    return int(getattr(message, "seq", None) or message.id)


@both_queues
def test_strict_ack_of_a_message_that_is_gone_raises(backend: Backend, clock: ManualClock, store: str) -> None:
    queue = filled(backend, store, clock, 3)
    first, second, third = (take(queue, store) for _ in range(3))
    clock.advance(60)  # a late ack is valid
    queue.ack(first, strict=True)
    with pytest.raises(STALE) as one:
        queue.ack(first, strict=True)
    with pytest.raises(STALE) as many:
        queue.ack_many([second, first, third], strict=True)
    assert one.value.is_gone
    assert pickle.loads(pickle.dumps(many.value)).is_gone
    queue.ack_many([second, third, second], strict=True)
    queue.ack_many([], strict=True)
    assert take(queue, store) is None


@both_queues
@pytest.mark.parametrize("method", ["ack", "ack_many", "nack", "dead_letter"])
def test_the_bind_decides_about_strict_unless_it_is_passed(
    backend: Backend, clock: ManualClock, store: str, method: str
) -> None:
    queue = filled(backend, store, clock)
    message = take(queue, store)
    queue.ack(message)
    settle = partial(getattr(queue, method), [message] if method == "ack_many" else message)
    with stale_if_joined(backend):
        settle()
    settle(strict=False)
    with pytest.raises(STALE) as raised:
        settle(strict=True)
    assert raised.value.is_gone


@both_queues
def test_strict_ack_notices_a_delete_by_another_program(backend: Backend, clock: ManualClock, store: str) -> None:
    queue = filled(backend, store, clock)
    message = take(queue, store)
    backend.sql(store, "DELETE FROM {messages}")
    with pytest.raises(STALE):
        queue.ack(message, strict=True)
    with pytest.raises(STALE):
        queue.ack_many([message], strict=True)


@both_queues
@pytest.mark.parametrize("how", ["nack", "give_back", "release"])
def test_strict_ack_of_a_returned_message_raises(backend: Backend, clock: ManualClock, store: str, how: str) -> None:
    queue = filled(backend, store, clock)
    for _ in range(2):  # the second time, the previous lease has expired
        message = take(queue, store)
        getattr(queue, how)(id_of(message) if how == "release" else message)
        with pytest.raises(STALE) as raised:
            queue.ack(getattr(message, "receipt_handle", message), strict=True)
        assert (raised.value.is_gone, getattr(raised.value, "lease", None)) == (False, None)
        with pytest.raises(STALE):
            queue.ack_many([message], strict=True)
        if store == "localqueue":
            with pytest.raises(StaleReceipt):
                queue.extend(message, strict=True)
        assert take(queue, store) is not None
        clock.advance(60)
    queue.ack(take(queue, store), strict=True)


def test_strict_extend_keeps_a_message(backend: Backend, clock: ManualClock) -> None:
    queue = filled(backend, "localqueue", clock)
    [message] = queue.receive()
    queue.extend(message, 100, strict=True)
    clock.advance(60)
    assert queue.receive() == []
    queue.ack(message, strict=True)
    for handle in (message, "no handle"):
        for call in (queue.ack, queue.extend):
            with pytest.raises(StaleReceipt) as raised:
                call(handle, strict=True)
            assert raised.value.is_gone


def test_stale_lease_has_the_extended_lease_but_not_another_delivery(backend: Backend, clock: ManualClock) -> None:
    transport = filled(backend, "transport", clock)
    for _ in range(2):
        lease = transport.claim("worker")
        extended = transport.extend(lease, 50)
        with pytest.raises(StaleLease) as raised:
            transport.ack(lease, strict=True)
        assert raised.value.lease == extended
        assert pickle.loads(pickle.dumps(raised.value)).lease is None
        clock.advance(60)
    transport.claim("worker")
    with pytest.raises(StaleLease) as raised:
        transport.ack(extended)
    assert raised.value.lease is None


@both_queues
@pytest.mark.parametrize("has_expired", [False, True])
def test_give_back_with_a_delay_is_no_attempt(
    backend: Backend, clock: ManualClock, store: str, has_expired: bool
) -> None:
    queue = filled(backend, store, clock)
    if has_expired:
        take(queue, store)
        clock.advance(60)
    message = take(queue, store)
    with pytest.raises(InvalidInput):
        queue.give_back(message, delay=-1)
    queue.give_back(message, delay=100)
    with pytest.raises(STALE):
        queue.ack(message, strict=True)
    clock.advance(99)
    assert take(queue, store) is None
    clock.advance(2)
    again = take(queue, store)
    assert (again.attempt, again.previous_lease_expired) == (1 + has_expired, False)


def statements_of(engine: Engine) -> list[str]:
    seen: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *values: seen.append(values[2].split()[0]))
    return seen


@pytest.mark.parametrize(
    ("store", "expected"), [("localqueue", ["DELETE"]), ("transport", ["SAVEPOINT", "DELETE", "DELETE", "RELEASE"])]
)
def test_statements_of_a_strict_ack_in_a_sqlite_transaction(host: Host, store: str, expected: list[str]) -> None:
    if store == "transport":
        queue = host.joined(store, event_type=str)
        queue.publish("group", "text")
    else:
        queue = host.joined(store)
        queue.send("text")
    message = take(queue, store)
    seen = statements_of(host.engine)
    queue.ack(message, strict=True)
    unseen = ("SAVEPOINT", "RELEASE") if host.engine.driver == "aiosqlite" else ()  # they bypass SQLAlchemy
    assert seen == [statement for statement in expected if statement not in unseen]


@pytest.mark.postgresql
def test_strict_ack_in_a_postgresql_transaction_is_one_statement(engine: Engine) -> None:
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    queue.send("text")
    [message] = queue.receive()
    other = engine.execution_options()  # it has not checked for listeners yet
    seen = statements_of(other)
    with Session(other) as session:
        queue.within(session).ack(message, strict=True)
    assert seen == ["DELETE"]
    queue.ack(message, strict=True)  # the session has rolled back
