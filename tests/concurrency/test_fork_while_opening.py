"""The process forks while another thread opens a file. The child inherits SQLite's state, but not its locks."""

from pathlib import Path

import pytest

from tests.support.situations import output_of

pytestmark = pytest.mark.slow


FORK_WHILE_OPENING = """
import os, sys, threading, warnings
import qstore, qstore.backends.files, qstore.backends.sqlite.file
from qstore import LocalKvRepository

warnings.simplefilter("ignore", DeprecationWarning)  # about the fork of a process with threads
path, step = sys.argv[1:]
LocalKvRepository.open(path).close()

def start():
    '''Start a thread that opens the file, and stops after its first read.'''
    owner, name, opening = {
        "probe": (qstore.backends.files, "inspect_store", LocalKvRepository.open),
        "first connection": (qstore.backends.sqlite.file.StoreFile, "_configure", qstore.open_view),
    }[step]
    original = getattr(owner, name)

    def stop_afterwards(*arguments, **named):
        setattr(owner, name, original)
        result = original(*arguments, **named)
        has_read.set()
        may_continue.wait()
        return result

    setattr(owner, name, stop_afterwards)
    thread = threading.Thread(target=lambda: opening(path).close())
    thread.start()
    has_read.wait()
    return thread

def put_in_child():
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        LocalKvRepository.open(path).put("key", b"value")
        print("stored", flush=True)
    except qstore.BackendUnsupported as error:
        print("refused" if "forked" in str(error) else error, flush=True)
    finally:
        os._exit(0)

has_read, may_continue = threading.Event(), threading.Event()
thread = start()
put_in_child()
may_continue.set()
thread.join()
put_in_child()
"""

FORK_WITH_THE_LOCK_FILE = """
import fcntl, os, sys
from qstore.backends.sqlite.file_lock import sqlite_open_lock

path = sys.argv[1]
reading, writing = os.pipe()
with open(path + ".lock", "w") as lock_file:
    with sqlite_open_lock(path):
        if not os.fork():
            os.close(writing)
            os.read(reading, 1)  # until the parent has ended
            os._exit(0)
    fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
print("free")
"""


@pytest.mark.parametrize("step", ["probe", "first connection"])
def test_child_is_refused_only_if_a_thread_of_its_parent_was_opening_the_file(step: str, tmp_path: Path) -> None:
    """Without the error, parent and child would overwrite each other's commits."""
    assert output_of(FORK_WHILE_OPENING, tmp_path / "localkv.sqlite", step).split() == ["refused", "stored"]


def test_child_does_not_keep_the_lock_file_locked(tmp_path: Path) -> None:
    assert output_of(FORK_WITH_THE_LOCK_FILE, tmp_path / "localkv.sqlite").split() == ["free"]
