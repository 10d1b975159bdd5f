"""Processes without threads that fork while they have a file open with turso. Each function runs in its own process."""

from collections.abc import Callable
from pathlib import Path

from qstore import BackendUnsupported, LocalKvRepository
from tests.support.forks import in_child, waiting_child


def a_child_is_refused(directory: Path, end: str) -> None:
    """The child can use neither the parent's repository nor a new one for the same file."""
    with LocalKvRepository.open(directory, backend="turso") as kv:
        kv.put("k", b"before")

        def child() -> None:
            _refused(lambda: kv.get("k"))
            _refused(lambda: kv.put("k", b"child's"))
            _refused(lambda: LocalKvRepository.open(directory, backend="turso"))
            if end == "close":
                kv.close()

        in_child(child, end="exit" if end == "close" else end)
        assert kv.get("k") == b"before"
        kv.put("k", b"after")
    with LocalKvRepository.open(directory) as kv:  # the child does not have the lock any more
        assert kv.get("k") == b"after"


def a_child_that_lives_on_keeps_nobody_out(directory: Path, end: str) -> None:
    """If the child inherited the lock file, it would keep the lock until it closes the file."""
    kv = LocalKvRepository.open(directory, backend="turso")
    kv.put("k", b"before")
    let_go = waiting_child(lambda: None, end)
    kv.close()
    with LocalKvRepository.open(directory, backend="turso") as kv:
        kv.put("k", b"after")
        let_go()
        assert kv.get("k") == b"after"
        kv.put("k", b"last")
    with LocalKvRepository.open(directory) as kv:
        assert kv.get("k") == b"last"


def a_child_of_a_process_that_has_closed_it_opens_it(directory: Path, end: str) -> None:
    with LocalKvRepository.open(directory, backend="turso") as kv:
        kv.put("k", b"before")

    def child() -> None:
        with LocalKvRepository.open(directory, backend="turso") as kv:
            assert kv.get("k") == b"before"
            kv.put("k", b"child's")

    in_child(child, end=end)
    with LocalKvRepository.open(directory, backend="turso") as kv:
        assert kv.get("k") == b"child's"


def _refused(call: Callable[[], object]) -> None:
    try:
        call()
    except BackendUnsupported as error:
        said = str(error)
    else:
        said = "it was not refused"
    assert "fork" in said, said
