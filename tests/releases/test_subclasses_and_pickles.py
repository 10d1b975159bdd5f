"""Subclasses and pickles of applications that were written for 0.7.0 still work."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import MutableMapping
from pathlib import Path

from sqlalchemy import MetaData, create_mock_engine
from sqlalchemy.schema import CreateTable

from qstore import AsyncLocalKvRepository, LocalKvRepository, LocalQueueRepository, mount


class Settings(LocalKvRepository, MutableMapping):  # type: ignore[misc]  # `get` takes no default
    def __getitem__(self, key):
        value = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key, value):
        self.put(key, value)

    def __delitem__(self, key):
        self.delete(key)

    def __iter__(self):
        return (key for key, _ in self.iter_prefix(""))

    def __len__(self):
        return sum(1 for _ in self)


def test_pop_of_a_mapping_takes_a_default(tmp_path: Path) -> None:
    with Settings.open(tmp_path) as settings:
        settings["empty"] = b""
        assert settings.pop("empty", "unset") == b""
        assert settings.pop("empty", "unset") == "unset"
        assert settings.pop("empty") is None


def test_async_pop_takes_a_default(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncLocalKvRepository.open(tmp_path) as kv:
            await kv.put("empty", b"")
            assert await kv.pop("empty", "unset") == b""
            assert await kv.pop("empty", default="unset") == "unset"
            assert await kv.pop("empty") is None

    asyncio.run(main())


def test_a_subclass_of_the_localqueue_can_have_its_own_adapter(tmp_path: Path) -> None:
    class Outbox(LocalQueueRepository):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self._adapter = "smtp"

    with Outbox.open(tmp_path) as outbox:
        outbox.send({"to": "ada"})
        typed = outbox.typed(int)
        typed.send(7)
        assert [message.payload for message in outbox.receive(2)] == [{"to": "ada"}, 7]
        assert outbox._adapter == vars(typed)["_adapter"] == "smtp"


def test_a_pickled_metadata_and_naming_load() -> None:
    metadata = MetaData()
    naming = mount(metadata).naming
    pickled = pickle.dumps((metadata, naming), protocol=0)
    as_in_release = pickled.replace(b"qstore.formats.column_types\n_Variants", b"qstore.orm.collation\n_Variants")
    assert as_in_release != pickled
    loaded_metadata, loaded_naming = pickle.loads(as_in_release)
    assert loaded_naming == naming
    mysql = create_mock_engine("mysql://", print).dialect
    for name, table in metadata.tables.items():
        loaded = loaded_metadata.tables[name]
        assert str(CreateTable(loaded).compile(dialect=mysql)) == str(CreateTable(table).compile(dialect=mysql))
