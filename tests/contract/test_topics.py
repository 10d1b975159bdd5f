"""`topic` of the localkv, sync and async."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from pydantic import BaseModel

from qstore import EntriesMissed, InvalidInput, PayloadTooLarge, UndecodableValue
from tests.contract.formats import each_format

DAY = 86_400


class Message(BaseModel):
    text: str


def values(topic, after=0):
    return [entry.value for entry in topic.subscribe(after=after, wait=0)]


def missed(topic, after):
    with pytest.raises(EntriesMissed, match="subscribe after") as raised:
        values(topic, after)
    return raised.value.last_id, raised.value.resume_after


@each_format
def test_each_subscriber_gets_the_entries_after_its_id(backend, clock):
    kv = backend.localkv(clock=clock)
    room = kv.topic("room", Message)
    assert (room.last_id(), values(room)) == (0, [])
    assert room.publish(Message(text="one")) is None
    first = room.last_id()
    kv.topic(f"room:{first}", Message).publish(Message(text="of another topic"))
    room.publish(Message(text="two 🍐"))
    assert first == int(clock.now // DAY) * 10**11 + 1
    assert [entry.id for entry in room.subscribe(after=0, wait=0)] == [first, first + 1]
    assert [values(room, after) for after in (first, first + 1)] == [[Message(text="two 🍐")], []]
    assert kv.get(f"qstore:entry:room:{first}") == b'{"text":"one"}'


def test_a_subscriber_learns_of_expired_entries_and_unknown_ids(backend, clock):
    topic = backend.localkv(clock=clock).topic("room", int, ttl=timedelta(seconds=10))
    for number in range(7):
        topic.publish(number)
        clock.advance(2)
    last = topic.last_id()
    assert values(topic, last - 4) == [3, 4, 5, 6]
    assert {missed(topic, after) for after in (0, last - 5, 7, last + 1)} == {(last, last - 4)}
    clock.advance(10)
    assert missed(topic, last - 1) == (last, last)
    assert values(topic, last) == []


@each_format
def test_ids_never_repeat_after_the_head_has_expired(backend, clock):
    kv = backend.localkv(clock=clock)
    topic = kv.topic("room", str, ttl=60)
    topic.publish("first")
    expiry = kv.get_entry("qstore:topic:room").expires_at
    clock.advance(DAY - 1)
    topic.publish("keeps the expiry")
    assert kv.get_entry("qstore:topic:room").expires_at == expiry
    clock.advance(2)
    topic.publish("renews the head")
    assert kv.get_entry("qstore:topic:room").expires_at == expiry + 1000 * (DAY + 1)
    old = topic.last_id()
    clock.advance(2 * DAY + 60)
    topic.publish("of a new series")
    new = topic.last_id()
    assert new == old - 2 + 3 * 10**11
    assert (values(topic), missed(topic, old)) == (["of a new series"], (new, new - 1))


def test_a_waiting_subscriber_gets_new_entries_until_its_repository_is_closed(shared_backend):
    kv, other = shared_backend.localkv(), shared_backend.localkv()
    entries = kv.topic("room", int).subscribe(after=0)
    with ThreadPoolExecutor(1) as threads:
        try:
            for number in range(3):
                waiting = threads.submit(next, entries)
                other.topic("room", int).publish(number)
                assert waiting.result(50).value == number
            rest = threads.submit(list, entries)
        finally:
            kv.close()
        assert rest.result(50) == []


def test_a_subscriber_can_go_on_after_an_entry_of_another_type(checking_backend):
    kv = checking_backend.localkv()
    kv.topic("room", str).publish("text")
    topic = kv.topic("room", int)
    topic.publish(1)
    with pytest.raises(UndecodableValue, match="'room'") as raised:
        values(topic)
    assert kv.get(raised.value.key) == raised.value.raw == b'"text"'
    assert values(topic, raised.value.id) == [1]


def test_bad_arguments_are_refused(checking_backend):
    kv, portable = checking_backend.localkv(), checking_backend.localkv(portable=True)
    topic = kv.topic("x" * 480, str)
    refusals = [
        ("name", lambda: kv.topic("", str)),
        ("name", lambda: kv.topic("x" * 481, str)),
        ("name", lambda: portable.topic("a room", str)),
        ("value_type", lambda: kv.topic("room", "str")),
        ("ttl", lambda: kv.topic("room", str, ttl=0)),
        ("ttl", lambda: kv.topic("room", str, ttl=None)),
        ("value", lambda: topic.publish(1)),
        ("after", lambda: topic.subscribe(after=-1, wait=0)),
        ("after", lambda: topic.subscribe(after="1", wait=0)),
        ("wait", lambda: topic.subscribe(after=0, wait=-1)),
    ]
    if checking_backend.joins:
        refusals.append(("wait", lambda: topic.subscribe(after=0)))
    for field, call in refusals:
        with pytest.raises(InvalidInput) as raised:
            call()
        assert "base64" not in str(raised.value)  # advice for binary data, and not for a value of another type
        assert raised.value.field == field
    for too_small, limit in (topic, 2**20), (portable.topic("room", str), 24_576):
        with pytest.raises(PayloadTooLarge):
            too_small.publish("x" * (limit - 1))
    topic.publish("x" * (2**20 - 2))
    assert [len(value) for value in values(topic)] == [2**20 - 2]
