"""A localkv goes to `localkv.v2` and back with all keys. A kill at any statement leaves one whole format."""

import gc
import os
import re
import signal
import traceback
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, event, text

from qstore import LocalKvRepository, migrate, mount, open_engine
from qstore.formats import REVISIONS
from qstore.migrate.runner import script_of
from tests.support import postgres
from tests.support.host_revisions import Revisions
from tests.support.marks import POSTGRESQL, on_postgresql
from tests.support.processes import Ready, children

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

V1, V2 = "localkv.v1", "localkv.v2"
UUID4 = re.compile("[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")
Row = tuple[str, bytes, int | None]


def mixed_rows(number: int) -> list[Row]:
    """Return rows that never expire, have expired or will expire, with all kinds of keys and values."""
    keys = ("plain:{}", "größe {}", "鍵😀{}", "{}'\"%_\\")
    values = (b"", b"\x00\xff\xfe\x00", b"123", "é".encode(), bytes(range(64)))
    expiries = (None, 1_000, 4_102_444_800_000)
    return sorted(
        (keys[n % 4].format(n), values[n % 5] * (1 + n % 7), (expiry := expiries[n % 3]) and expiry + n)
        for n in range(number)
    )


class Place:
    """A localkv that `migrate` converts, or the revisions of an application."""

    def __init__(self, url: str, revisions: Revisions | None) -> None:
        self.revisions = revisions
        self.engine = create_engine(url) if revisions else open_engine(url)
        self.prefix = "qstore_localkv_" if revisions or self.engine.name == "postgresql" else ""

    def create(self, rows: list[Row]) -> None:
        if self.revisions:
            self.revisions.write(f"op.create_qstore({V1!r})", f"op.drop_qstore({V1!r})")
            self.revisions.upgrade(self.engine)
            self.revisions.write(f"op.upgrade_qstore({V2!r})", f"op.downgrade_qstore({V2!r})")
        else:
            migrate.upgrade(self.engine, stores=["localkv"])
        if self.engine.name == "postgresql":
            with postgres.connect(self.engine.url) as raw, raw.cursor().copy("COPY qstore_localkv_kv FROM STDIN") as to:
                for row in rows:
                    to.write_row(row)
            return
        with self.engine.begin() as connection:
            for part in (rows[start : start + 250] for start in range(0, len(rows), 250)):
                statement = f"INSERT INTO {self.prefix}kv VALUES {', '.join(['(?, ?, ?)'] * len(part))}"
                connection.exec_driver_sql(statement, tuple(value for row in part for value in row))

    def convert(self, to: str) -> None:
        if not self.revisions:
            (migrate.upgrade if to == V2 else migrate.downgrade)(self.engine, to=to)
        elif to == V2:
            self.revisions.upgrade(self.engine)
        else:
            self.revisions.downgrade(self.engine, "base+1")

    def whole_format(self, rows: list[Row]) -> str:
        """Return the marker, after checking that the store has these rows, and the columns of its format."""
        with self.engine.connect() as connection:
            marker: str = connection.execute(text(f"SELECT value FROM {self.prefix}meta")).scalar_one()
            # The comment keeps a driver from reusing a prepared statement of the other format.
            result = connection.execute(text(f"SELECT * FROM {self.prefix}kv ORDER BY key /* {marker} */"))
            columns, found = list(result.keys()), result.all()
        assert columns == ["key", "value", "expires_at", *{V1: [], V2: ["version"]}[marker]]
        assert len(found) == len(rows)
        assert [(row, was) for row, was in zip(found, rows, strict=True) if row[:3] != was][:3] == []
        if marker == V2:
            assert len({row[3] for row in found if UUID4.fullmatch(row[3])}) == len(rows)
        return marker

    def opened_format(self) -> str:
        """Open the store, read a key, and return the format that its entry shows."""
        url = self.engine.url
        with mount(MetaData()).localkv(self.engine) if self.revisions else LocalKvRepository.open(url) as kv:
            entry = kv.get_entry("plain:12")
        assert entry is not None
        assert entry.value == b"123" * 6
        return V1 if entry.version is None else V2


@pytest.fixture(params=["sqlite", "turso", POSTGRESQL, "sqlite revisions", on_postgresql("postgresql revisions")])
def where(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, Path | None]:
    """Return the URL of an empty database, and the directory for the revisions of an application."""
    back_end, _, has_revisions = request.param.partition(" ")
    if back_end == "postgresql":
        url = postgres.empty_database().render_as_string(hide_password=False)
    else:
        url = f"{'sqlite+turso' if back_end == 'turso' else 'sqlite'}:///{tmp_path / 'localkv.sqlite'}"
    return url, tmp_path / "revisions" if has_revisions else None


@pytest.fixture(scope="module")
def many_rows() -> list[Row]:
    return mixed_rows(100_000)


@pytest.mark.exhaustive_if(where=["turso", "sqlite revisions", "postgresql revisions"])
def test_100_000_keys_go_to_v2_and_back_unchanged(where: tuple[str, Path | None], many_rows: list[Row]) -> None:
    url, directory = where
    place = Place(url, Revisions(directory, MetaData()) if directory else None)
    place.create(many_rows)
    for to in (V2, V1):
        place.convert(to)
        assert place.whole_format(many_rows) == place.opened_format() == to
    place.engine.dispose()


def in_fork(function: Callable[[], Any]) -> int:
    """Call a function in a new process, and return its exit code."""
    if (child := os.fork()) == 0:  # safe, because this process has no threads and no connections
        try:
            function()
        except BaseException:  # noqa: BLE001  the exit code fails the test
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def kill_at_each_statement(_: Ready, url: str, directory: Path | None) -> list[int]:
    """Kill both migrations after each of their statements in turn. Return the number of kills of each.

    A kill after a statement that only reads leaves the same as a kill before it, so these statements do not count.
    """
    revisions, rows, kills = Revisions(directory, MetaData()) if directory else None, mixed_rows(100), []
    create_engine(url)  # imports the driver once, and not in each process
    script_of(REVISIONS["localkv"][-1])
    gc.freeze()  # otherwise, each process copies the memory of this one
    assert in_fork(lambda: Place(url, revisions).create(rows)) == 0

    def recover_and_die(before: str, to: str, last: int) -> None:
        place, changes = Place(url, revisions), count(1)
        if last > 1:  # the process before this one was killed
            assert place.whole_format(rows) == place.opened_format()
            place.convert(to)
            assert place.whole_format(rows) == to
            place.convert(before)

        @event.listens_for(place.engine, "after_cursor_execute", named=True)
        def die(statement: str, **_: object) -> None:
            if not statement.lstrip().upper().startswith(("SELECT", "PRAGMA", "SHOW")) and next(changes) == last:
                os.kill(os.getpid(), signal.SIGKILL)

        place.convert(to)

    for before, to in ((V1, V2), (V2, V1)):
        last = 1
        while (code := in_fork(partial(recover_and_die, before, to, last))) == -signal.SIGKILL:
            last += 1
        assert code == 0, f"on the way to {to}, after statement {last - 1}"
        kills.append(last - 1)
    return kills


@pytest.mark.exhaustive_if(where=["turso", "sqlite revisions", "postgresql revisions"])
def test_a_kill_at_any_statement_leaves_a_whole_format_that_can_be_migrated_again(
    where: tuple[str, Path | None],
) -> None:
    with children((kill_at_each_statement, *where)) as [child]:
        assert min(child.result(280)) >= 3  # at least the column, the marker and the version table
