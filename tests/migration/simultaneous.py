"""Runs functions in several processes at the same instant."""

import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from tests.support.processes import CONTEXT

__all__ = ["SimultaneousProcesses", "start_processes"]

Call = tuple[Callable[..., None], tuple[Any, ...]]


class SimultaneousProcesses:
    """Processes that wait for each other before each call."""

    def __init__(self, pipes: Sequence[Connection]) -> None:
        self._pipes = pipes
        self.size = len(pipes)

    def run(self, *calls: Call) -> list[str]:
        """Call each function, with its arguments, in a process of its own.

        Return the tracebacks of the calls that failed.
        """
        for number, pipe in enumerate(self._pipes):
            pipe.send(calls[number % len(calls)])
        answers = [pipe.recv() if pipe.poll(60) else "no answer within 60 s" for pipe in self._pipes]
        return [answer for answer in answers if answer]


@contextmanager
def start_processes(size: int) -> Iterator[SimultaneousProcesses]:
    """Start the processes, and stop them at the end."""
    spawn = CONTEXT
    barrier = spawn.Barrier(size)
    pairs = [spawn.Pipe() for _ in range(size)]
    processes = [spawn.Process(target=_serve, args=(theirs, barrier), daemon=True) for _, theirs in pairs]
    try:
        for process in processes:
            process.start()
        yield SimultaneousProcesses([ours for ours, _ in pairs])
    finally:
        for ours, theirs in pairs:
            ours.close()
            theirs.close()
        for process in processes:
            process.join(10)
            if process.is_alive():
                process.kill()
                process.join(10)
            process.close()


def _serve(pipe: Connection, barrier: Any) -> None:
    sys.stderr = open("/dev/null", "w")  # noqa: SIM115  the parent gets the traceback instead
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        barrier.wait(60)
        try:
            function(*arguments)
        except BaseException:  # noqa: BLE001  the parent raises it
            pipe.send(traceback.format_exc())
        else:
            pipe.send("")
