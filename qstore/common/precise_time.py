"""The clocks of this machine. Before Python 3.13, `time.time` on Windows moves only every 15.6 ms."""

from __future__ import annotations

import sys
import time


def host_time() -> float:
    """Return `time.time()`. This looks the function up at each call, because an application's test can replace it."""
    return time.time()


if sys.platform == "win32" and sys.version_info < (3, 13):
    import ctypes

    _SECONDS_BEFORE_EPOCH = 11_644_473_600
    """Windows counts from the year 1601, in units of 100 ns."""

    _read_clock = ctypes.WinDLL("kernel32").GetSystemTimePreciseAsFileTime

    def precise_time() -> float:
        """Return the time with microseconds, as Python 3.13 does."""
        coarse = time.time()
        units = ctypes.c_uint64()
        _read_clock(ctypes.byref(units))
        precise = (units.value - _SECONDS_BEFORE_EPOCH * 10**7) / 10**7
        is_mocked = abs(precise - coarse) > 1  # the application's tests have replaced `time.time`
        return coarse if is_mocked else precise

else:
    precise_time = host_time
