"""Helpers and marks for the tests on Windows. `.ci/with_windows` runs the tests under Wine."""

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

IS_WINDOWS = os.name == "nt"

NEW_GROUP: dict[str, Any]
"""The arguments of `Popen` for a process that `ask_to_stop` can reach, without reaching the tests."""


def only_unix(needs: str) -> pytest.MarkDecorator:
    """Skip a test on Windows. `needs`: what Windows lacks."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows has no {needs}")


only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists open files and locks in /proc")

only_windows = pytest.mark.skipif(not IS_WINDOWS, reason="only for Windows")

if sys.platform == "win32":
    import psutil

    IS_WINE = hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")
    NEW_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    KILL = signal.SIGTERM  # with this number, `os.kill` ends a process at once
    KILLED = int(KILL)
    FREEZE = None

    if IS_WINE:
        # Under Wine 8, the default event loop sometimes sleeps on after `call_soon_threadsafe`. So it polls here.
        _select = asyncio.windows_events.IocpProactor.select

        def _select_briefly(proactor, timeout=None):
            return _select(proactor, 0.02 if timeout is None else min(timeout, 0.02))

        asyncio.windows_events.IocpProactor.select = _select_briefly

    def ask_to_stop(process: subprocess.Popen) -> None:
        """Send Ctrl-Break."""
        if not IS_WINE:
            process.send_signal(signal.CTRL_BREAK_EVENT)
            return
        # Wine delivers no console events. Windows starts a thread in the process that raises the signal, and so do we.
        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        raise_signal = ctypes.cast(ctypes.CDLL("ucrtbase")["raise"], ctypes.c_void_p)
        number = ctypes.c_void_p(int(signal.SIGBREAK))
        if not kernel.CreateRemoteThread(ctypes.c_void_p(process._handle), None, 0, raise_signal, number, 0, None):
            raise ctypes.WinError(ctypes.get_last_error())

    def runs(pid: int) -> bool:
        return psutil.pid_exists(pid)

    def lock_on_unix(file: Any) -> None:
        """Do nothing."""

else:
    import fcntl

    IS_WINE = False
    NEW_GROUP = {"start_new_session": True}
    KILL = signal.SIGKILL
    FREEZE = signal.SIGSTOP
    KILLED = -KILL
    """The exit code of a process that `os.kill` has ended with `KILL`."""

    def ask_to_stop(process: subprocess.Popen) -> None:
        """Send SIGTERM."""
        process.terminate()

    def runs(pid: int) -> bool:
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return False
        with suppress(OSError):  # in a container, process 1 may not collect a zombie
            return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
        return True

    def lock_on_unix(file: Any) -> None:
        """Wait until no other process has locked a file, and lock it until it is closed."""
        fcntl.flock(file, fcntl.LOCK_EX)
