"""Puts the directory of a round on a small disk, or on one that can fail, for faults that need it."""

import os
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

__all__ = ["ON_DISKS", "Disk", "not_possible", "on_a_disk"]

ON_DISKS = ("disk", "ro-mount", "ro-disk")
"""The faults that need a disk."""

CLOSE_TIMEOUT = 20
"""Time limit for killed processes to close their files, in seconds."""


class Disk:
    """A small tmpfs. With an image, an ext4 file system that can be made to fail."""

    def __init__(self, directory: Path, image: Path | None) -> None:
        self._directory, self._image = directory, image
        self._filler = directory / "filler"
        self._covered = False
        self.read_only: list[tuple[float, float]] = []
        """The periods in which writes failed for some or all processes, by `time.monotonic`."""
        self.failing: list[tuple[float, float]] = []
        """The periods in which the disk failed."""
        if image is not None:
            with image.open("wb") as file:
                file.truncate(1 << 30)
            _run("mkfs.ext4", "-q", "-F", "-m", "0", str(image))
        self._mount()

    def make_room(self) -> None:
        """Add room, because a WAL that grew during a long read may have filled the disk. A checkpoint needs room."""
        if self._image is None:
            _run("mount", "-o", "remount,size=2g", str(self._directory))
        else:
            self.sync()  # ext4 frees the blocks of deleted files after a sync

    def sync(self) -> None:
        """Write all data to the disk."""
        _run("sync", "--file-system", str(self._directory))

    def fill(self) -> None:
        """Fill the disk, as another program might."""
        room = os.statvfs(self._directory)
        with suppress(OSError), self._filler.open("wb") as file:  # other processes also use the space
            os.posix_fallocate(file.fileno(), 0, max(1, room.f_bavail - 2) * room.f_frsize)

    def empty(self) -> None:
        """Remove the file that filled the disk."""
        self.unmount_read_only()
        self._filler.unlink(missing_ok=True)

    def mount_read_only(self) -> None:
        """Mount the directory read-only for processes that open files from now on. Files that are already open can be
        written.

        The kernel does not allow a read-only remount while a file is open for writing.
        """
        if not self._covered:
            self.read_only.append((time.monotonic(), inf))
            # outside the directory, where no process opens a file meanwhile
            with TemporaryDirectory(dir=self._directory.parent) as aside:
                _run("mount", "--bind", str(self._directory), aside)
                _run("mount", "-o", "remount,ro,bind", aside)
                _run("mount", "--bind", aside, str(self._directory))
                self._covered = True
                _run("umount", aside)

    def unmount_read_only(self) -> None:
        """Remove the read-only mount."""
        if self._covered:
            _run("umount", "--lazy", str(self._directory))
            self._covered = False
            self._writable()

    def fail(self) -> None:
        """Fail like a broken disk: from now on, no process can write to any file.

        Data that was not synced is lost. For about one in ten fsyncs that are running at this moment, the kernel
        reports success, although the data is lost. Only `mount_again` makes the disk writable.
        """
        self.read_only.append((time.monotonic(), inf))
        _run("mount", "-o", "remount,abort", str(self._directory))

    def mount_again(self) -> None:
        """Mount the disk again, with the data that was synced. No process may have a file open."""
        ends = time.monotonic() + CLOSE_TIMEOUT
        while subprocess.run(["umount", str(self._directory)], capture_output=True, timeout=60, check=False).returncode:
            if time.monotonic() > ends:
                raise AssertionError(f"a process still has files open on {self._directory}")
            time.sleep(0.02)
        self._mount()
        self._writable()
        self.failing.append(self.read_only[-1])

    def close(self) -> None:
        self.unmount_read_only()
        _run("umount", "--lazy", str(self._directory))

    def _writable(self) -> None:
        since, _ = self.read_only.pop()
        self.read_only.append((since, time.monotonic()))

    def _mount(self) -> None:
        if self._image is None:
            _run("mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", str(self._directory))
        else:
            _run("mount", "-o", "loop", str(self._image), str(self._directory))


@contextmanager
def on_a_disk(directory: Path, faults: Collection[str]) -> Iterator[Disk | None]:
    """Mount a disk at the directory, if one of the faults needs it."""
    if not any(fault in faults for fault in ON_DISKS):
        yield None
        return
    with ExitStack() as stack:
        image = None
        if "ro-disk" in faults:
            image = Path(stack.enter_context(TemporaryDirectory(prefix="qstore-disk-", dir=directory.parent)), "image")
        disk = Disk(directory, image)
        stack.callback(disk.close)
        yield disk


def not_possible(faults: Collection[str]) -> dict[str, str]:
    """Return the faults that are not possible on this machine, with the reasons."""
    return {fault: why for fault in faults if fault in ON_DISKS if (why := _reason(fault))}


def _reason(fault: str) -> str:
    if sys.platform != "linux" or os.geteuid() != 0:
        return "only root on Linux can mount a disk"
    try:
        with TemporaryDirectory(prefix="qstore-disk-") as parent:
            (directory := Path(parent, "mounted")).mkdir()
            with on_a_disk(directory, [fault]):
                return ""
    except (OSError, subprocess.SubprocessError) as error:
        return str(getattr(error, "stderr", None) or error).strip()


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=60)
