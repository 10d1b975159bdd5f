"""After a fork, the child opens its own connection to the store, and the parent's connection is not affected."""

import subprocess
import sys
from pathlib import Path

import pytest

from qstore import LocalKvRepository, open_engine
from tests.support import forks
from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]

ENDS = (exhaustive("_exit"), "exit")
"""How a child ends: at once, or after Python's finalization, as scripts do."""


SCENARIO = """
import sys; from pathlib import Path; from tests.support import forks
getattr(forks, sys.argv[1])(Path(sys.argv[2]), sys.argv[3])
"""
UNPROTECTED = "import qstore.backends.database.fork as it; it._children.watch = lambda *_: None" + SCENARIO
INHERITING = (
    "import qstore.backends.sqlite.file as it; it.StoreFile.close_idle = lambda *_: None;"
    " it.FileConnection.is_open = False" + SCENARIO
)


def _run(scenario: str, directory: Path, end: str, code: str = SCENARIO) -> None:
    """Run a scenario in a process without threads. A child that does not close its store causes a ResourceWarning."""
    result = subprocess.run(
        [sys.executable, "-W", "error", "-W", "ignore::ResourceWarning", "-c", code, scenario, str(directory), end],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""


@pytest.mark.parametrize("end", ENDS)
def test_parent_and_child_can_both_use_a_repository(end: str, tmp_path: Path) -> None:
    _run(forks.parent_and_child_use_one_repository.__name__, tmp_path, end)


@pytest.mark.parametrize("end", [*ENDS, "close"])
def test_write_lock_and_transaction_of_the_parent_survive_the_end_of_the_child(end: str, tmp_path: Path) -> None:
    _run(forks.parent_keeps_its_lock.__name__, tmp_path, end)


@pytest.mark.parametrize("end", ENDS)
def test_transaction_that_is_larger_than_the_cache_survives_the_end_of_the_child(end: str, tmp_path: Path) -> None:
    _run(forks.large_transaction_survives.__name__, tmp_path, end)


@pytest.mark.parametrize("end", ENDS)
def test_child_that_ends_after_its_parent_closed_the_store_deletes_no_data(end: str, tmp_path: Path) -> None:
    _run(forks.child_ends_after_parent_closed.__name__, tmp_path, end)


@pytest.mark.parametrize("end", ENDS)
def test_child_has_its_own_connection(end: str, tmp_path: Path) -> None:
    _run(forks.child_has_its_own_connection.__name__, tmp_path, end)


def test_child_can_use_the_store_after_its_parent_has_closed_it(tmp_path: Path) -> None:
    _run(forks.child_continues_after_parent_closed.__name__, tmp_path, "_exit")


def test_child_that_has_written_can_continue_while_others_use_the_store(tmp_path: Path) -> None:
    _run(forks.child_continues_beside_others.__name__, tmp_path, "_exit")


def test_scenario_detects_a_child_that_inherits_the_lock_state_of_sqlite(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"what was committed is lost|deleted or replaced"):
        _run(forks.child_continues_beside_others.__name__, tmp_path, "_exit", INHERITING)


@pytest.mark.parametrize(
    ("scenario", "message"),
    [
        (forks.child_has_its_own_connection.__name__, "the child has its parent's connection"),
        (forks.child_continues_after_parent_closed.__name__, "published is lost|deleted or replaced"),
    ],
)
def test_scenarios_detect_an_engine_that_keeps_its_connections_in_the_child(
    scenario: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(AssertionError, match=message):
        _run(scenario, tmp_path, "_exit", UNPROTECTED)


def test_multiprocessing_children_can_use_the_repository_of_the_parent(tmp_path: Path) -> None:
    _run(forks.multiprocessing_forks.__name__, tmp_path, "_exit")


@pytest.mark.parametrize("end", ENDS)
def test_grandchild_can_use_the_repository(end: str, tmp_path: Path) -> None:
    _run(forks.grandchild_uses_the_repository.__name__, tmp_path, end)


def test_child_does_not_wait_for_a_thread_that_only_its_parent_has(tmp_path: Path) -> None:
    engine = open_engine(tmp_path / "localkv.sqlite")
    LocalKvRepository(engine)
    file = engine.get_execution_options()["qstore_file"]
    file.watcher.stop()  # as before a fork
    file.forget_connections()  # as in the child
    assert not file.watcher._is_running.locked()
