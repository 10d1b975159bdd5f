"""Worker processes on Linux and macOS. The channel is a pair of sockets.

Each child is in a session of its own. So the programs that it starts are in its process group, and end with it. A
process group without a session would be in the background of the terminal, where a debugger cannot read input.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from qstore.worker.process import SIGNALS

WATCHDOG = "import os, signal; os.read(0, 1); os.killpg({group}, signal.SIGKILL)"


class ChildProcess:
    """A process, and the parent's end of its channel. `command` gets the number of the child's end."""

    def __init__(self, command: Callable[[int], list[str]]) -> None:
        self._socket, other = socket.socketpair()
        with other:
            descriptor = other.fileno()
            self.process = subprocess.Popen(command(descriptor), pass_fds=[descriptor], start_new_session=True)  # noqa: S603  this program itself
        self._socket.setblocking(False)

    def read(self) -> bytes:
        """Return bytes that the child has sent, without waiting. The result is empty if there are none."""
        try:
            return self._socket.recv(4096)
        except OSError:
            return b""

    def write(self, data: bytes) -> None:
        """Send bytes, unless the child has ended."""
        with suppress(OSError):
            self._socket.send(data)

    def kill(self) -> None:
        """Kill the process and the programs that it has started, and close the channel."""
        with suppress(ProcessLookupError, PermissionError):  # all have ended. macOS raises the latter for zombies
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        with suppress(ChildProcessError):  # the first process of a container inherits the programs
            while True:
                os.waitpid(-self.process.pid, 0)
        self._socket.close()


class ParentChannel:
    """The child's end of the channel."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)

    def wait_for_byte(self) -> bytes:
        """Return the next byte from the parent. The result is empty if the parent has died."""
        try:
            return self._socket.recv(1)
        except ConnectionError:
            return b""

    def write(self, data: bytes) -> None:
        """Send bytes. They are lost if the parent has died, or has been suspended for long."""
        with suppress(OSError):
            self._socket.send(data, socket.MSG_DONTWAIT)


def signal_main_thread(number: int) -> None:
    """Let the main thread run the handler of a signal."""
    os.kill(os.getpid(), number)


def tie_programs_to_this_process() -> None:
    """Start a small program that kills this process group when this process has ended, even if the parent is dead."""
    read, write = os.pipe()
    command = [sys.executable, "-I", "-S", "-c", WATCHDOG.format(group=os.getpid())]
    os.posix_spawn(
        sys.executable, command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, read, 0)], setsigmask=SIGNALS
    )
    os.close(read)
    unclosed = [write]

    def close_in_fork() -> None:  # otherwise, the watchdog would wait for the fork too
        if unclosed:
            os.close(unclosed.pop())

    os.register_at_fork(after_in_child=close_in_fork)
