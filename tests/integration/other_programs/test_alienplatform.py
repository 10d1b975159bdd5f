"""qstore shares files with alienplatform, the program that defines localkv.v2."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from qstore import FormatError, InvalidInput, LocalKvRepository
from tests.integration.alien import INCREMENTS, STREAK, Alien, Refused, alien_on, increment
from tests.support.programs import run

pytestmark = pytest.mark.slow


VALUES = {"a:bytes": bytes(range(256)), "a:empty": b"", "a:largest": b"x" * 24_576, "a:" + "Z_-." * 127 + "09": b"long"}

Sides = tuple[LocalKvRepository, Alien]


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sides]:
    """Both programs, which have one file open."""
    directory = tmp_path_factory.mktemp("live")
    with LocalKvRepository.open(directory, format="localkv.v2", backend="turso") as kv, alien_on(directory) as alien:
        yield kv, alien


def migrate(command: str, directory: Path, to: str) -> None:
    done = run("-m", "qstore", "migrate", command, directory, "--to", to)
    assert done.returncode == 0, done.stderr


def token_of(kv: LocalKvRepository, key: str) -> str:
    entry = kv.get_entry(key)
    assert entry is not None
    assert entry.version is not None
    return entry.version


def entries_of(alien: Alien) -> dict[str, tuple[bytes, str]]:
    return {entry.key: (entry.value, entry.version) for entry in alien("scan", "a:").items}


@pytest.mark.parametrize("creator", ["alienplatform", "qstore"])
def test_in_turns_each_side_reads_the_values_and_tokens_of_the_other(tmp_path: Path, creator: str) -> None:
    if creator == "qstore":
        LocalKvRepository.open(tmp_path, format="localkv.v2").close()
    with alien_on(tmp_path) as alien:
        for key, value in VALUES.items():
            alien("put", key, value, ttl_seconds=3600 if value else None)
        alien("put", "a:expired", b"old", ttl_seconds=0)
        theirs = entries_of(alien)
        with pytest.raises(FormatError, match="open with turso"):
            LocalKvRepository.open(tmp_path)

    with LocalKvRepository.open(tmp_path) as kv:
        assert dict(kv.iter_prefix("")) == VALUES
        assert {key: (value, token_of(kv, key)) for key, value in VALUES.items()} == theirs
        for key, (value, token) in theirs.items():
            assert kv.put(key, value[::-1], ttl=None if value else 3600, if_version=token)
        kv.put("a:expired", b"old", ttl=0)
        ours = {key: (value[::-1], token_of(kv, key)) for key, value in VALUES.items()}

    with alien_on(tmp_path) as alien:
        assert entries_of(alien) == ours


def test_alienplatform_opens_a_well_used_file_again_after_qstore_has_written_with_sqlite(tmp_path: Path) -> None:
    """With a few small values, turso accepts its old `-tshm`."""
    LocalKvRepository.open(tmp_path, format="localkv.v2").close()
    with alien_on(tmp_path) as alien:
        for number in range(50):  # more than 1,000 pages
            alien("put", f"key:{number}", VALUES["a:largest"])
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put("new", b"value")
    with alien_on(tmp_path) as alien:
        assert alien("get", "new").value == b"value"


def test_qstore_takes_a_file_that_alienplatform_refuses_to_v2_and_back(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put_many(VALUES)
        kv.put("session", b"ada", ttl=3600)
        session = kv.get_entry("session")
    with alien_on(tmp_path) as alien, pytest.raises(Refused, match=r"unsupported store format 'localkv\.v1'"):
        alien("get", "session")

    migrate("upgrade", tmp_path, "localkv.v2")
    with alien_on(tmp_path) as alien:
        theirs = entries_of(alien)
        assert {key: value for key, (value, _) in theirs.items()} == VALUES
        assert alien("put", "a:empty", b"changed", condition="version", version=theirs["a:empty"][1])
        alien("put", "a:new", b"new")

    migrate("downgrade", tmp_path, "localkv.v1")
    with LocalKvRepository.open(tmp_path) as kv:
        assert dict(kv.iter_prefix("a:")) == {**VALUES, "a:empty": b"changed", "a:new": b"new"}
        assert kv.get_entry("session") == session


def test_qstore_takes_a_file_that_alienplatform_has_created_to_v1(tmp_path: Path) -> None:
    with alien_on(tmp_path) as alien:
        alien("put", "key", b"value")
    migrate("downgrade", tmp_path, "localkv.v1")
    with LocalKvRepository.open(tmp_path) as kv:
        entry = kv.get_entry("key")
    assert entry is not None
    assert (entry.value, entry.version) == (b"value", None)


@pytest.mark.parametrize("ttl", [None, 3600])
def test_a_token_of_one_side_works_once_in_the_other(live: Sides, ttl: int | None) -> None:
    kv, alien = live
    kv.put("token", b"same", ttl=ttl)
    ours = token_of(kv, "token")
    assert alien("put", "token", b"same", ttl_seconds=ttl, condition="version", version=ours)
    assert not kv.put("token", b"late", if_version=ours)
    assert not kv.delete("token", if_version=ours)

    theirs = alien("get", "token").version
    assert kv.put("token", b"same", ttl=ttl, if_version=theirs)
    assert not alien("put", "token", b"late", condition="version", version=theirs)
    assert not alien("delete", "token", if_version=theirs)

    assert kv.delete("token", if_version=alien("get", "token").version)
    assert alien("put", "token", b"again", ttl_seconds=ttl, condition="absent")
    assert alien("delete", "token", if_version=token_of(kv, "token"))
    assert kv.get("token") is None

    with pytest.raises(InvalidInput):
        kv.delete("another", if_version=theirs)
    with pytest.raises(Refused, match="INVALID_INPUT"):
        alien("delete", "another", if_version=ours)


def test_both_sides_give_the_same_cursors_and_continue_at_those_of_the_other(live: Sides) -> None:
    kv, alien = live
    keys = ["page:1", "page:2", "page:3", 'page:é"\\\n', "page:\u2028", "page:😀"]  # alienplatform lists any key
    kv.put_many(dict.fromkeys([*keys, "pages"], b""))
    ours = theirs = None
    for key in keys:
        our_page = kv.scan_prefix("page:", limit=1, cursor=theirs)
        their_page = alien("scan", "page:", limit=1, cursor=ours)
        ours, theirs = our_page.next_cursor, their_page.next_cursor
        assert our_page.items == [(key, b"")]
        assert [(entry.key, entry.version) for entry in their_page.items] == [(key, token_of(kv, key))]
        assert ours == theirs
    assert ours is None


def test_increments_by_version_from_both_sides_on_a_live_file_lose_nothing(live: Sides) -> None:
    kv, alien = live
    kv.put("counter", b"")
    alien.start("increment")
    ours = increment(
        b"q", lambda: kv.get_entry("counter"), lambda value, token: kv.put("counter", value, if_version=token)
    )
    theirs = alien.result()
    counter = alien("get", "counter").value
    assert (counter.count(b"q"), counter.count(b"a"), len(counter)) == (ours, theirs, INCREMENTS)
    assert counter.count(b"qa") >= INCREMENTS // STREAK // 2 - 1
