"""Worker processes on Windows. The channel is a named pipe.

Each child is in a process group of its own, so that Ctrl-C reaches only the parent. The child puts itself into a job
object, which the programs that it starts inherit. Windows kills them when the child ends, however it ends.
"""

import ctypes
import multiprocessing.connection
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from ctypes import wintypes

assert sys.platform == "win32"  # noqa: S101  type checkers skip the rest on other systems

EXTENDED_LIMIT_INFORMATION = 9
"""`JobObjectExtendedLimitInformation`, the class of settings of a job object that `JobLimits` has."""

KILL_ON_JOB_CLOSE = 0x2000

BREAKAWAY_OK = 0x800
"""Lets a program leave the job object if it is started with CREATE_BREAKAWAY_FROM_JOB."""


class JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION of the Windows API. qstore sets only its flags."""

    _fields_ = (
        ("time_limits", ctypes.c_int64 * 2),
        ("flags", wintypes.DWORD),
        ("working_set_sizes", ctypes.c_size_t * 2),
        ("active_process_limit", wintypes.DWORD),
        ("affinity", ctypes.c_size_t),
        ("priority_and_scheduling_class", wintypes.DWORD * 2),
        ("io_counters", ctypes.c_uint64 * 6),
        ("memory_limits_and_peaks", ctypes.c_size_t * 4),
    )


class ChildProcess:
    """A process, and the parent's end of its channel. `command` gets the number of the child's end."""

    def __init__(self, command: Callable[[int], list[str]]) -> None:
        self._pipe, other = multiprocessing.connection.Pipe()
        with other:
            handle = other.fileno()
            os.set_handle_inheritable(handle, True)
            flags = subprocess.CREATE_NEW_PROCESS_GROUP
            self.process = subprocess.Popen(command(handle), close_fds=False, creationflags=flags)  # noqa: S603  this program itself

    def read(self) -> bytes:
        """Return bytes that the child has sent, without waiting. The result is empty if there are none."""
        with suppress(OSError, EOFError):
            if self._pipe.poll():
                return self._pipe.recv_bytes()
        return b""

    def write(self, data: bytes) -> None:
        """Send bytes, unless the child has ended."""
        with suppress(OSError):
            self._pipe.send_bytes(data)

    def kill(self) -> None:
        """Kill the process and the programs that it has started, and close the channel."""
        self.process.kill()
        self.process.wait()
        self._pipe.close()


class ParentChannel:
    """The child's end of the channel."""

    def __init__(self, handle: int) -> None:
        os.set_handle_inheritable(handle, False)
        self._pipe = multiprocessing.connection.PipeConnection(handle)

    def wait_for_byte(self) -> bytes:
        """Return the next byte from the parent. The result is empty if the parent has died."""
        try:
            return self._pipe.recv_bytes()
        except OSError, EOFError:
            return b""

    def write(self, data: bytes) -> None:
        """Send bytes. They are lost if the parent has died."""
        with suppress(OSError):
            self._pipe.send_bytes(data)


def signal_main_thread(number: int) -> None:
    """Let the main thread run the handler of a signal. `os.kill` would end the process."""
    signal.raise_signal(number)


def tie_programs_to_this_process() -> None:
    """Put this process into a job object whose only handle stays open until the process ends."""
    kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    kernel.CreateJobObjectW.restype = wintypes.HANDLE
    kernel.GetCurrentProcess.restype = wintypes.HANDLE
    job = wintypes.HANDLE(_checked(kernel.CreateJobObjectW(None, None)))
    limits = JobLimits(flags=KILL_ON_JOB_CLOSE | BREAKAWAY_OK)
    size = ctypes.sizeof(limits)
    _checked(kernel.SetInformationJobObject(job, EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), size))
    _checked(kernel.AssignProcessToJobObject(job, wintypes.HANDLE(kernel.GetCurrentProcess())))


def _checked(result: int | None) -> int:
    """Return the result of a function of the Windows API. OSError if the function has failed."""
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result
