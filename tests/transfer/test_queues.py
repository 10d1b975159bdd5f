"""Export, import and copy of named queues and of several prefixes."""

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData
from typer.testing import CliRunner

import qstore
from qstore import Event, InvalidInput, LocalKvRepository, LocalQueueRepository, Naming, TransportRepository, migrate
from qstore.backends.engines import open_application
from qstore.cli import app
from qstore.discovery.search import open_stores
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import new_server

pytestmark = pytest.mark.slow


ONE_MOUNT = {"localkv": 1, "mails": 1, "orders": 2, "reports": 1}
TWO_MOUNTS = {"localkv": 1, "mails": 1, "orders": 2, "reports": 1, "shop_localkv": 1, "shop_mails": 1}


def application(
    place: Any, prefix: str = "qstore_", queues: tuple[str, ...] = ("mails", "reports"), ordered: Any = ("orders",)
) -> Any:
    """Mount queues in a database. Each queue gets the message 2, and each localkv a key. They name their place."""
    stores = qstore.mount(MetaData(), prefix=prefix, queues=queues, ordered_queues=ordered)
    engine = open_application(place)
    migrate.upgrade(engine, naming=stores.naming)
    stores.localkv(engine).put("prefix", prefix.encode())
    for name in queues:
        queue = stores.localqueue(engine, name=name)
        queue.send_many(["handled", prefix + name, "deleted"])
        first, second, third = queue.receive(3)
        queue.ack(first)
        queue.nack(second)
        queue.ack(third)
    for name in ordered:
        stores.transport(engine, name=name).publish("group", Event(kind=prefix + name))
    engine.dispose()
    return place


def two_mounts(place: Any) -> Any:
    return application(application(place), "shop_", ("mails",), ())


def found_at(place: Any) -> dict[tuple[str | None, str], Any]:
    """Return what each store contains, by the prefix of its mount and its name there."""
    found: dict[tuple[str | None, str], Any] = {}
    with ExitStack() as closing:
        for each in open_stores(place, closing):
            repository = each.kind.repository(each.engine, naming=each.naming)
            if each.kind.is_queue:
                value: Any = [(message.id, message.attempts, message.payload) for message in repository.peek()]
            else:
                value = repository.get("prefix")
            found[each.mount.prefix, each.queue or each.store] = value
    return found


def under(prefix: str | None, found: dict[tuple[str | None, str], Any]) -> dict[tuple[str | None, str], Any]:
    return {(prefix, name): value for (_, name), value in found.items()}


@pytest.mark.exhaustive_if(way="copy")
@pytest.mark.postgresql
@pytest.mark.parametrize("way", ["copy", "export"])
def test_named_queues_move_between_all_kinds_of_place(way: str, tmp_path: Path) -> None:
    source = application(tmp_path / "shop.db", "shop_")
    expected = found_at(source)
    assert expected["shop_", "mails"] == [(2, 1, "shop_mails")]
    route: list[Any] = [(tmp_path / "data", None), (new_server(), "qstore_"), (tmp_path / "new.db", "qstore_")]
    for target, prefix in [*route, (tmp_path / "back", None)]:
        if way == "copy":
            assert copy(source, target) == ONE_MOUNT
        else:
            assert export(source, tmp_path / "all.jsonl", overwrite=True) == ONE_MOUNT
            assert import_(tmp_path / "all.jsonl", target) == ONE_MOUNT
        assert found_at(target) == under(prefix, expected)
        source = target
    with LocalQueueRepository.open(source, name="mails", create=False) as mails:
        assert mails.send("new") == 4
    with TransportRepository.open(source, name="orders", create=False) as orders:
        assert orders.claim("worker")


def test_named_queues_get_the_prefix_of_the_target(tmp_path: Path) -> None:
    source, engine = application(tmp_path / "source.db"), open_application(tmp_path / "target.db")
    migrate.upgrade(engine, naming=qstore.mount(MetaData(), prefix="shop_", queues=["mails"]).naming)
    engine.dispose()
    assert copy(source, tmp_path / "target.db") == ONE_MOUNT
    assert found_at(tmp_path / "target.db") == under("shop_", found_at(source))
    with pytest.raises(InvalidInput, match=r"to be empty, found rows in .*mails"):
        copy(source, tmp_path / "target.db")


@pytest.mark.postgresql
def test_several_prefixes_are_kept(tmp_path: Path) -> None:
    source, server = two_mounts(tmp_path / "shop.db"), new_server()
    assert copy(source, server) == TWO_MOUNTS
    assert export(server, tmp_path / "all.jsonl") == TWO_MOUNTS
    assert import_(tmp_path / "all.jsonl", tmp_path / "back.db") == TWO_MOUNTS
    assert found_at(tmp_path / "back.db") == found_at(server) == found_at(source)


def test_directory_takes_one_of_several_prefixes(tmp_path: Path) -> None:
    file = tmp_path / "all.jsonl"
    export(two_mounts(tmp_path / "shop.db"), file)
    with pytest.raises(InvalidInput, match=r"both localkv and shop_localkv.*--prefix"):
        import_(file, tmp_path / "data")
    with pytest.raises(InvalidInput, match="exported prefixes 'qstore_', 'shop_', found 'other_'"):
        import_(file, tmp_path / "data", naming=Naming("other_"))
    assert not (tmp_path / "data").exists()
    assert import_(file, tmp_path / "data", naming=Naming("shop_")) == {"shop_localkv": 1, "shop_mails": 1}
    assert found_at(tmp_path / "data") == {(None, "localkv"): b"shop_", (None, "mails"): [(2, 1, "shop_mails")]}


def test_option_queue_chooses_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    export(two_mounts("shop.db"), "all.jsonl")
    for command in ("copy shop.db copied", "export shop.db one.jsonl", "import all.jsonl imported"):
        refused = CliRunner().invoke(app, [*command.split(), "--queue", "localkv"])
        assert "expected one of mails, orders, reports, shop_mails, found 'localkv'" in str(refused.exception)
        done = CliRunner().invoke(app, [*command.split(), "--queue", "shop_mails", "--json"])
        assert json.loads(done.stdout) == {"shop_mails": 1}
    import_("one.jsonl", "exported")
    for place in ("copied", "imported", "exported"):
        assert found_at(place) == {(None, "mails"): [(2, 1, "shop_mails")]}


def test_file_of_one_store_takes_one_queue_of_any_name(tmp_path: Path) -> None:
    source, target = application(tmp_path / "shop.db"), tmp_path / "one.sqlite"
    assert copy(source, target, queue="reports") == {"reports": 1}
    with pytest.raises(InvalidInput, match="found the file of one store"):
        copy(source, target)
    assert found_at(target) == {(None, "localqueue"): [(2, 1, "qstore_reports")]}


def test_more_queues_than_a_pool_has_connections_are_exported(tmp_path: Path) -> None:
    source = application(tmp_path / "shop.db", queues=tuple(f"q{number}" for number in range(20)), ordered=())
    assert len(export(source, tmp_path / "all.jsonl")) == 21


def test_export_without_named_queues_keeps_the_layout_of_earlier_releases(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "data") as kv:
        kv.put("key", b"value")
    export(tmp_path / "data", tmp_path / "all.jsonl")
    header = (tmp_path / "all.jsonl").read_text().splitlines()[0]
    assert header == '{"qstore_export":1,"stores":{"localkv":{"rows":1,"last_id":0}}}'


@pytest.mark.parametrize("damage", [{"queue": "../mails"}, {"prefix": 'a"b'}, {"store": "localkv"}, {"name": "other"}])
def test_damaged_list_of_queues_is_refused(damage: dict[str, str], tmp_path: Path) -> None:
    queue = {"rows": 0, "last_id": 0, "name": "mails", "store": "localqueue", "queue": "mails"}
    stores = [queue | damage, queue | {"name": "other", "queue": "other"}]
    (tmp_path / "all.jsonl").write_text(json.dumps({"qstore_export": 2, "stores": stores}))
    with pytest.raises(InvalidInput, match="expected a file that export has written"):
        import_(tmp_path / "all.jsonl", tmp_path / "data")
    assert [each.name for each in tmp_path.iterdir()] == ["all.jsonl"]
