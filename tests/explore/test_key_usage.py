"""`prefixes`, `locks` and `topics` of a view, and their commands. Each database gives the same results."""

import json
import os
import socket
from importlib.util import find_spec

import pytest
from sqlalchemy import MetaData

import qstore
from tests.support.cli_runner import run
from tests.support.conditions import wait_until
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)]

needs_frames = pytest.mark.skipif(not find_spec("pandas"), reason="the extra notebook contains pandas and polars")

SIZES = {
    "a%:1": 3,
    "a%:2/x": 4,
    "a_:1": 7,
    "A_:1": 7,
    "ab/c:d": 7,
    "a_ :1": 7,
    "🍐:ü/1": 30,
    "🍐:ü": 2,
    "🍐:": 1,
    "plain": 5,
    "other": 0,
    "flask_cache_view//a": 20,
    "flask_cache_x": 1,
    "FLASK_CACHE_y": 1,
}


def mounted(engine, prefix="qstore_"):
    metadata = MetaData()
    stores = qstore.mount(metadata, stores="localkv", prefix=prefix)
    metadata.create_all(engine)
    return stores.localkv(engine)


def expire(kv, key):
    kv.touch(key, 0.001)
    wait_until(lambda: not kv.get_many([key]))  # unlike `get`, this deletes no key


@pytest.fixture
def kv(empty_engine, monkeypatch):
    monkeypatch.setattr("qstore.localkv.sweep.PACE", 0)  # expired keys stay
    return mounted(empty_engine)


def rows(method, *arguments, **options):
    """Return the rows of a frame, after checking that both libraries have the same ones."""
    found = method(*arguments, **options, library="polars")
    in_pandas = method(*arguments, **options, library="pandas")
    assert list(in_pandas) == found.columns
    with_none = in_pandas.astype(object).where(in_pandas.notna(), None)
    assert [tuple(row.values()) for row in with_none.to_dict("records")] == found.rows()
    return found.rows()


@needs_frames
def test_prefixes_add_up_the_next_part_of_the_keys(kv, empty_engine):
    kv.put_many({key: b"x" * size for key, size in SIZES.items()})
    kv.touch("a%:1", 3600)
    expire(kv, "a%:2/x")
    with qstore.open_view(empty_engine) as view:
        assert list(view.prefixes()) == ["prefix", "rows", "size", "expired", "without_expiry"]
        assert rows(view.prefixes) == [
            ("🍐:", 3, 33, 0, 3),
            ("flask_cache_", 2, 21, 0, 2),
            ("A_:", 1, 7, 0, 1),
            ("a%:", 2, 7, 1, 0),
            ("a_ :", 1, 7, 0, 1),
            ("a_:", 1, 7, 0, 1),
            ("ab/", 1, 7, 0, 1),
            ("", 3, 6, 0, 3),
        ]
        assert [row[0] for row in rows(view.prefixes, limit=4)] == ["🍐:", "flask_cache_", "A_:", "a%:"]
        assert rows(view.prefixes, "🍐:") == [("🍐:ü/", 1, 30, 0, 1), ("🍐:", 2, 3, 0, 2)]
        assert [row[0] for row in rows(view.prefixes, "a_")] == ["a_ :", "a_:"]
        assert [row[0] for row in rows(view.prefixes, "a%")] == ["a%:"]
        assert [row[0] for row in rows(view.prefixes, "flask")] == ["flask_cache_"]
        assert [row[0] for row in rows(view.prefixes, "flask_cache_")] == ["flask_cache_view/", "flask_cache_"]
        assert rows(view.prefixes, "none") == []
        for field, arguments in ("limit", ("", -1)), ("prefix", (None,)):
            with pytest.raises(qstore.InvalidInput, match=field):
                view.prefixes(*arguments)


@needs_frames
def test_locks_name_their_owners_beside_other_values(kv, empty_engine):
    others = {"Binary": b"\xff\x00", "list": b"[1]", "odd": b'{"host": 1, "pid": "2"}', "ended": b"{}"}
    kv.put_many({f"qstore:lock:{name}": value for name, value in others.items()} | {"qstore:locked": b""})
    expire(kv, "qstore:lock:ended")
    with qstore.open_view(empty_engine) as view, kv.lock("🍐%", ttl=600):
        assert list(view.locks()) == ["name", "host", "pid", "expires_at"]
        *without_owner, held = rows(view.locks)
        assert without_owner == [(name, None, None, None) for name in ("Binary", "list", "odd")]
        assert held[:3] == ("🍐%", socket.gethostname(), os.getpid())
        assert held[3].timestamp() * 1000 == pytest.approx(kv.get_entry("qstore:lock:🍐%").expires_at, abs=1)


@needs_frames
def test_topics_count_only_their_own_live_entries(kv, empty_engine):
    names = ["Room", "room", "room:1", "room_", "🍐"]
    for name in [*names, "room", "room"]:
        kv.topic(name, str).publish("abc")
    ids = {name: kv.topic(name, str).last_id() for name in names}
    expire(kv, f"qstore:entry:room:{ids['room'] - 2}")
    expire(kv, f"qstore:entry:🍐:{ids['🍐']}")
    with qstore.open_view(empty_engine) as view:
        assert list(view.topics()) == ["name", "last_id", "entries", "size"]
        counts = [1, 2, 1, 1, 0]
        assert rows(view.topics) == [(name, ids[name], n, 5 * n) for name, n in zip(names, counts, strict=True)]


@needs_frames
def test_with_several_localkvs_each_row_names_its_store(kv, empty_engine):
    from matplotlib.figure import Figure

    other = mounted(empty_engine, "other_")
    kv.put("$a$:1", b"x" * 400)
    other.put("b:1", b"x" * 2048, ttl=600)
    other.topic("room", int).publish(1)
    with qstore.open_view(empty_engine) as view, kv.lock("import"):
        own_name, other_name = (
            next(location.name for location in view.places if location.naming.prefix == prefix)
            for prefix in ("qstore_", "other_")
        )
        assert [row[:2] for row in rows(view.prefixes, limit=2)] == [(other_name, "b:"), (own_name, "$a$:")]
        assert [row[:2] for row in rows(view.locks) + rows(view.topics)] == [(own_name, "import"), (other_name, "room")]
        ax = view.plot_prefixes(most=2, ax=Figure().subplots())
    assert [label.get_text() for label in ax.get_yticklabels()] == [f"{other_name}: b:", f"{own_name}: $a$:"]
    assert [text.get_text() for text in ax.texts] == ["2.0 KiB in 1 key", "400 B in 1 key, 1 without expiry"]


def test_the_commands(kv, empty_engine):
    url = empty_engine.url.render_as_string(hide_password=False)
    assert [run("kv", command, url) for command in ("prefixes", "locks", "topics")] == [
        *("No key matches.\n", "No lock is held.\n", "There are no topics.\n")
    ]
    kv.put_many({"page:\x1b:1": b"x" * 2048, "page:2": b"x"})
    kv.topic("room", int).publish(1)
    with kv.lock("import"):
        assert run("kv", "prefixes", url, "page:").splitlines() == [
            "prefix                   keys     size  expired  without expiry",
            "page:\\x1b:                  1  2.0 KiB        0               1",
            "page: (no further part)     1      1 B        0               1",
        ]
        assert str(os.getpid()) in run("kv", "locks", url)
        lock = json.loads(run("kv", "locks", url, "--json"))
    assert (list(lock), lock["pid"]) == (["name", "host", "pid", "expires_at"], os.getpid())
    largest = json.loads(run("kv", "prefixes", url, "-n", "1", "--json").splitlines()[0])
    assert largest == {"prefix": "page:", "rows": 2, "size": 2049, "expired": 0, "without_expiry": 2}
    topic = {"name": "room", "last_id": kv.topic("room", int).last_id(), "entries": 1, "size": 1}
    assert json.loads(run("kv", "topics", url, "--json")) == topic
    assert run("kv", "topics", url).split()[-5:] == ["room", str(topic["last_id"]), "1", "1", "B"]
