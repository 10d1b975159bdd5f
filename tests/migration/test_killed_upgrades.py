"""An upgrade from the first release that is killed at any statement loses nothing, and can run again."""

import os
import signal
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, NullPool, create_engine, event

from qstore import NATIVE, Naming, TransportRepository, migrate, mount
from tests.migration import first_release
from tests.migration.first_release import QUEUES
from tests.support.backends import MOUNTED
from tests.support.host_revisions import Revisions
from tests.support.marks import exhaustive
from tests.support.processes import CONTEXT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CHANGES = ("CREATE", "DROP", "ALTER", "INSERT", "UPDATE", "DELETE", "RELEASE")


def upgrade(engine: Engine, _: Path) -> None:
    migrate.upgrade(engine, naming=MOUNTED, stores=QUEUES)


def create_all(engine: Engine, _: Path) -> None:
    mount(metadata := MetaData(), stores=["transport"])
    metadata.create_all(engine)


def revision(engine: Engine, directory: Path) -> None:
    revisions = Revisions(directory / str(os.getpid()), MetaData())
    revisions.write("op.upgrade_qstore('transport.v1.2', 'localqueue.v1.2')", "pass")
    revisions.upgrade(engine)


def without_naming(engine: Engine, _: Path) -> None:
    if engine.name == "sqlite":
        TransportRepository.open(engine.url).close()
    else:
        migrate.upgrade(engine, stores=["transport"])


def kill_at_each_change(way: Callable[[Engine, Path], None], url: str, directory: Path) -> None:
    """Run the upgrade again and again. Each run is killed one statement later, until one ends by itself."""
    for last in count(1):
        if (child := os.fork()) == 0:  # safe, because this process has no threads and no connections
            changes = count(1)

            @event.listens_for(Engine, "after_cursor_execute", named=True)
            def die(statement: str, changes: count[int] = changes, last: int = last, **_: object) -> None:
                if statement.lstrip().startswith(CHANGES) and next(changes) == last:
                    os.kill(os.getpid(), signal.SIGKILL)

            way(create_engine(url, poolclass=NullPool), directory)
            os._exit(0)
        if os.WIFEXITED(status := os.waitpid(child, 0)[1]):
            (directory / "kills").write_text(str(last - 1 if status == 0 else -1))
            return


@pytest.mark.parametrize(
    ("way", "naming", "stores"),
    [
        (upgrade, MOUNTED, QUEUES),
        (revision, MOUNTED, QUEUES),
        exhaustive(pytest.param(create_all, MOUNTED, ("transport",))),
        exhaustive(pytest.param(without_naming, NATIVE, ("transport",))),
    ],
    ids=["upgrade", "revision", "create_all", "without naming"],
)
def test_an_upgrade_that_is_killed_at_any_step_loses_nothing_and_can_run_again(
    way: Callable[[Engine, Path], None], naming: Naming, stores: tuple[str, ...], empty_engine: Engine, tmp_path: Path
) -> None:
    """If a killed run left a part of its work, a later run would take the store for complete, and it would be wrong."""
    first_release.create(empty_engine, naming, stores)
    empty_engine.dispose()
    url = empty_engine.url.render_as_string(hide_password=False)
    process = CONTEXT.Process(target=kill_at_each_change, args=(way, url, tmp_path))
    process.start()
    process.join()
    assert int((tmp_path / "kills").read_text()) > 15
    first_release.assert_upgraded(empty_engine, naming if empty_engine.name == "sqlite" else MOUNTED, stores)
