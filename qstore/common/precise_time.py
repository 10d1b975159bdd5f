"""A clock with microseconds. Before Python 3.13, `time.time` on Windows moves only every 15.6 ms."""

from __future__ import annotations

import sys
import time

from qstore.common.clock import Clock

if sys.platform == "win32" and sys.version_info < (3, 13):
    import ctypes

    _SECONDS_BEFORE_EPOCH = 11_644_473_600
    """Windows counts from the year 1601, in units of 100 ns."""

    _read_clock = ctypes.WinDLL("kernel32").GetSystemTimePreciseAsFileTime

    def _precise_time() -> float:
        coarse = time.time()
        units = ctypes.c_uint64()
        _read_clock(ctypes.byref(units))
        precise = (units.value - _SECONDS_BEFORE_EPOCH * 10**7) / 10**7
        is_mocked = abs(precise - coarse) > 1  # the application's tests have replaced `time.time`
        return coarse if is_mocked else precise

    def precise_clock() -> Clock:
        """Return the clock that Python 3.13 uses."""
        return _precise_time

else:

    def precise_clock() -> Clock:
        """Return `time.time`."""
        return time.time
