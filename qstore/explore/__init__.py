"""Inspect stores from a notebook or a shell.

A view never writes to the stores. Only `deletions.py` does: it deletes messages for the commands and the dashboard.
"""

from qstore.explore.activity import Activity
from qstore.explore.browse import Browse, Count, Counts, Matches, Page
from qstore.explore.browse.dead_letters import DeadLetters
from qstore.explore.doctor import Finding, doctor
from qstore.explore.opening import open_view
from qstore.explore.view import View

__all__ = [
    "Activity",
    "Browse",
    "Count",
    "Counts",
    "DeadLetters",
    "Finding",
    "Matches",
    "Page",
    "View",
    "doctor",
    "open_view",
]
