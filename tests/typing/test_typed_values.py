"""A checker infers the types of typed keys and queues. Each `type: ignore` is an error that it must report."""

import asyncio
from pathlib import Path
from typing import assert_type

import pytest
from pydantic import BaseModel

from qstore import (
    ABSENT,
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    ReceivedMessage,
    TopicEntry,
    Worker,
)


class Mail(BaseModel):
    to: str = "ada@example.org"


def test_sync(tmp_path: Path) -> None:
    def handle(message: ReceivedMessage[Mail]) -> None:
        assert assert_type(message.payload, Mail) == Mail()

    def handle_number(message: ReceivedMessage[int]) -> None: ...

    def give_number(mail: Mail | None) -> int:
        return 1

    with LocalKvRepository.open(tmp_path) as kv, LocalQueueRepository.open(tmp_path).typed(Mail) as mails:
        drafts = kv.typed(Mail)
        assert assert_type(drafts.get("ada"), Mail | None) is None
        mails.send(assert_type(drafts.update("ada", lambda mail: mail or Mail()), Mail))
        assert drafts.update("ada", lambda mail: ABSENT if mail else Mail()) is ABSENT
        with pytest.raises(InvalidInput):
            drafts.update("ada", give_number)  # type: ignore[arg-type,type-var,unused-ignore]
        assert assert_type(mails.peek()[0].payload, Mail) == Mail()
        assert Worker(mails, handle).drain() == 1
        Worker(mails, handle_number)  # type: ignore[arg-type]
        with pytest.raises(InvalidInput):
            mails.send("text")  # type: ignore[arg-type]
        with pytest.raises(InvalidInput):
            drafts.put("ada", "text")  # type: ignore[arg-type]


def test_async(tmp_path: Path) -> None:
    async def use() -> None:
        async with AsyncLocalKvRepository.open(tmp_path) as kv, AsyncLocalQueueRepository.open(tmp_path) as queue:
            assert assert_type(await kv.typed(list[int]).get("ada"), list[int] | None) is None
            await queue.typed(Mail).send(Mail())
            [message] = await queue.typed(Mail).receive()
            assert assert_type(message.payload, Mail) == Mail()

    asyncio.run(use())


def test_topics(tmp_path: Path) -> None:
    async def read() -> None:
        async with AsyncLocalKvRepository.open(tmp_path) as kv:
            topic = kv.topic("mails", Mail)
            async for entry in topic.subscribe(after=0, wait=0):
                assert assert_type(entry.value, Mail) == Mail()
            async for item in topic.subscribe(after=0, wait=0, keep_alive=15):
                assert assert_type(item, TopicEntry[Mail] | None) is not None
            with pytest.raises(InvalidInput):
                await topic.publish("text")  # type: ignore[arg-type]  # the wrong type is under test

    with LocalKvRepository.open(tmp_path) as kv:
        topic = kv.topic("mails", Mail)
        topic.publish(Mail())
        assert assert_type(next(topic.subscribe(after=0)), TopicEntry[Mail]).id == topic.last_id()
        assert assert_type(next(topic.subscribe(after=0, keep_alive=15)), TopicEntry[Mail] | None) is not None
        with pytest.raises(InvalidInput):
            topic.publish("text")  # type: ignore[arg-type]  # the wrong type is under test
    asyncio.run(read())


def test_caches(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        mails = kv.cache("mails", Mail, ttl=60)
        assert assert_type(mails.get("ada", tmp_path), Mail | Path) == tmp_path
        assert assert_type(mails.get_or_compute("ada", Mail), Mail) == Mail()
        assert assert_type(mails.get("ada"), Mail | None) == Mail()
