"""Generated programs of a session's operations, which run on a plain session and as tasks.

The plain session gives the expected values. When a fault of the session is found, add what would have shown it: an
operation to `operations.py`, or a set-up to `setups.py`.
"""
