"""Views and commands cover all queues of a place, and `--queue` or `queue=` chooses one."""

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("matplotlib", reason="the extra test-all contains it")

from matplotlib.figure import Figure
from sqlalchemy import MetaData, create_engine, func, select
from typer.testing import CliRunner

from qstore import (
    Event,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    Naming,
    TransportRepository,
    doctor,
    migrate,
    mount,
    open_view,
)
from qstore.cli import app
from qstore.mounting.queue_names import stores_in_tables
from tests.support import postgres
from tests.support.cli_runner import run

pytestmark = pytest.mark.slow


QUEUES = ("mails", "mails_eu", "orders", "refunds")


def rows(*arguments: object) -> list[Any]:
    return [json.loads(line) for line in run(*arguments, "--json").splitlines()]


def refused(*arguments: object) -> str:
    error = CliRunner().invoke(app, [str(each) for each in arguments]).exception
    assert isinstance(error, InvalidInput), error
    return str(error)


def fill(place: str) -> None:
    """Give each queue the message 1, of which that of `mails_eu` is a dead letter, and `refunds` a second one."""
    with ExitStack() as closing:
        if place.endswith(".sqlite"):
            engine = create_engine(f"sqlite:///{place}")
            closing.callback(engine.dispose)
            stores = mount(MetaData(), queues=QUEUES[:2], ordered_queues=QUEUES[2:])
            migrate.upgrade(engine, naming=stores.naming)
            queues = [stores.localqueue(engine, name=name) for name in QUEUES[:2]]
            ordered = [stores.transport(engine, name=name) for name in QUEUES[2:]]
        else:
            LocalKvRepository.open(place).close()
            queues = [closing.enter_context(LocalQueueRepository.open(place, name=name)) for name in QUEUES[:2]]
            ordered = [closing.enter_context(TransportRepository.open(place, name=name)) for name in QUEUES[2:]]
        for queue in queues:
            queue.send({"to": queue.name})
        queues[1].dead_letter(queues[1].receive()[0].receipt_handle, reason="bounced")
        for transport in (*ordered, ordered[1]):
            transport.publish("g", Event(kind=transport.name))


@pytest.fixture(params=["app.sqlite", pytest.param("data", marks=pytest.mark.slow)])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    fill(str(tmp_path / request.param))
    return str(tmp_path / request.param)


@pytest.mark.parametrize(
    ("prefixes", "names"),
    [
        ("qstore_:kv qstore_a_:q qstore_a_b_:q", "localkv a a_b"),
        ("qstore_a_:q", "a"),
        ("shop_:q", "localqueue"),
        ("qstore_:q mails_:q", "localqueue mails_localqueue"),
        ("qstore_a_:q shop_:kv shop_a_:q shop_b_:q", "a localkv shop_a b"),
        ("qstore_a_:t qstore_a_:q", "a_transport a_localqueue"),
        ("qstore_:kv qstore_eu_:kv qstore_eu_a_:q", "localkv qstore_eu_localkv a"),
    ],
)
def test_names_follow_from_the_prefixes(prefixes: str, names: str) -> None:
    last = {"kv": "localkv_kv", "q": "localqueue_messages", "t": "transport_groups"}
    tables = [prefix + last[kind] for prefix, kind in (each.split(":") for each in prefixes.split())]
    assert [each.name for each in stores_in_tables(tables, None)] == names.split()


def test_a_view_covers_all_queues(place: str) -> None:
    with open_view(place) as view:
        assert view.queues == QUEUES
        assert {each.name: each.rows for each in view.summary()} == dict(
            zip(("localkv", *QUEUES), (0, 1, 1, 1, 2), strict=True)
        )
        assert list(view.messages()["queue"]) == ["orders", "refunds", "refunds"]
        assert [len(part) for part in view.messages(chunk=1, queue="refunds")] == [1, 1]
        assert list(view.dead_queue(payload="json")["payload.to"]) == ["mails_eu"]
        assert view.explain(seq=2).data["queue"] == "refunds"
        assert view.explain(id=1, queue="mails_eu").command == "dead-letters PLACE 1 --queue mails_eu --redrive"
        with pytest.raises(InvalidInput, match="one of orders, refunds"):
            view.explain("g")
        with pytest.raises(InvalidInput, match="one of mails, mails_eu, orders, refunds, found 'mail'"):
            view.queue(queue="mail")
        with pytest.raises(InvalidInput, match="expected a localqueue, found the transport 'orders'"):
            view.queue(queue="orders")
        groups = view.plot_groups(ax=Figure().subplots())
        assert [each.get_text() for each in groups.get_yticklabels()] == ["refunds: g", "orders: g"]
        assert view.plot_age(queue="mails", ax=Figure().subplots()).get_title("left").startswith("mails: ")
        with view.engines["refunds"].connect() as connection:
            counts = connection.exec_driver_sql("SELECT queue, count(*) FROM qstore_messages_view GROUP BY 1").all()
            assert ("refunds", 2) in counts
            assert len(counts) == (2 if place.endswith(".sqlite") else 1)
            if place.endswith(".sqlite"):
                assert connection.scalar(select(func.count(view.models.queue("refunds").Message.seq))) == 2


def check_commands(place: str) -> None:
    [stats] = rows("stats", place)
    assert [each["queue"] for each in stats] == [None, *QUEUES]
    assert [each["queue"] for each in rows("peek", place)] == ["orders", "refunds", "refunds", "mails"]
    assert [each["queue"] for each in rows("explain", place, "g")] == ["orders", "refunds"]
    assert "one of mails, mails_eu, because" in refused("send", place, "x")
    assert "one of mails, mails_eu, orders, refunds" in refused("delete", place, 1)
    assert "one of mails, mails_eu, orders, refunds" in refused("send", place, "x", "--queue", "new")
    assert "found the transport" in refused("send", place, "x", "--queue", "orders", "--create")
    assert not [each for each in doctor(place, queue="mails") if each.kind == "dead letters"]
    assert "--queue mails_eu" in run("doctor", place, code=1)
    assert run("explain", place).endswith(" --queue mails_eu --redrive\n")
    assert run("dead-letters", place, "--queue", "mails_eu", "--redrive") == "mails_eu: 1 returned to the queue\n"
    assert rows("delete", place, 1, "--queue", "mails") == [{"id": 1, "deleted": True, "queue": "mails"}]
    assert rows("receive", place, "--queue", "mails_eu", "--ack")[0]["payload"] == {"to": "mails_eu"}
    assert rows("publish", place, "g", '{"kind": "k"}', "--queue", "new", "--create") == [{"seq": 1}]
    assert run("migrate", "current", place, "--queue", "new").startswith("new: transport.v")
    upgraded = run("migrate", "upgrade", place).splitlines()
    assert [line.split(":")[0] for line in upgraded if ":" in line] == sorted([*QUEUES, "new"])
    assert not [line for line in upgraded if line.startswith(("transport", "localqueue"))]  # no unnamed queue
    assert len([line for line in upgraded if line != "activity.v1.1"]) == 6
    assert run("migrate", "check", place) == "No problems found.\n"
    assert run("repair", place, "--queue", "new") == "new: nothing to repair\n"


@pytest.mark.exhaustive_if(place="app.sqlite")
def test_commands_cover_all_queues(place: str) -> None:
    check_commands(place)


@pytest.mark.postgresql
def test_commands_cover_all_queues_on_a_server() -> None:
    url = postgres.empty_database().render_as_string(hide_password=False)
    fill(url)
    check_commands(url)


def test_commands_cover_several_prefixes(tmp_path: Path) -> None:
    place = tmp_path / "app.sqlite"
    engine = create_engine(f"sqlite:///{place}")
    for prefix in ("qstore_", "mails_", "qstore_eu_"):
        migrate.upgrade(engine, naming=Naming(prefix), stores=["localqueue"])
    engine.dispose()
    run("send", place, "x", "--queue", "mails_localqueue")
    run("send", place, "x", "--prefix", "mails_")
    run("send", place, "x", "--prefix", "qstore_")  # a prefix means its own queue, and not `eu`
    [stats] = rows("stats", place)
    assert {each["queue"]: each["rows"] for each in stats} == {"localqueue": 1, "eu": 0, "mails_localqueue": 2}
    assert rows("stats", place, "--prefix", "mails_")[0][0]["queue"] == "localqueue"
    run("receive", place, "--queue", "localqueue")
    assert run("explain", place, "--queue", "localqueue").endswith(" 1 --queue localqueue\n")
