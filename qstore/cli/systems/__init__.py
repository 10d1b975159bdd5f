"""The parts of `qstore work --processes` that depend on the operating system. Both modules have the same names.

`ChildProcess` starts a worker process, with a channel for bytes in both directions. `ParentChannel` is the other end of
that channel. `tie_programs_to_this_process` lets the programs that a worker process starts end with it.
"""

import sys

if sys.platform == "win32":
    from qstore.cli.systems.windows import ChildProcess, ParentChannel, signal_main_thread, tie_programs_to_this_process
else:
    from qstore.cli.systems.unix import ChildProcess, ParentChannel, signal_main_thread, tie_programs_to_this_process

__all__ = ["ChildProcess", "ParentChannel", "signal_main_thread", "tie_programs_to_this_process"]
