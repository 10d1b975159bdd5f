"""Calls that wait for a limit, for other calls, for a time or for a signal. `parking` is the mechanism of all four."""
