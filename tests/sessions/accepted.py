"""The accepted differences from a plain session. Each one must stand in "Rules of transactions".

On MySQL, DDL commits by itself and is refused, so `databases.FEATURES` leaves it out there.
"""

from tests.sessions.operations import write_by_function
from tests.sessions.plain import Ending, PlainRun
from tests.sessions.setups import Setup


def is_accepted(setup: Setup, plain: PlainRun) -> bool:
    return (
        _closes_after_only_a_functions_write(plain)
        or _commits_only_a_functions_write_under_around(setup, plain)
        or _fails_after_committing_only_the_object_of_around(setup, plain)
    )


def _fails_after_committing_only_the_object_of_around(setup: Setup, plain: PlainRun) -> bool:
    """An unflushed object of `around` counts as the task's write, so the call is not retried."""
    has_committed_nothing = bool(plain.commits) and not plain.final
    return setup.name == "around-adds" and plain.ending is Ending.FAILS and has_committed_nothing


def _closes_after_only_a_functions_write(plain: PlainRun) -> bool:
    """`close()` does not see what a function has written inside a SELECT, and keeps it."""
    return plain.ending is Ending.DROPS_CHANGES and _is_by_functions(plain, plain.pending)


def _commits_only_a_functions_write_under_around(setup: Setup, plain: PlainRun) -> bool:
    """Under `around`, such a write does not count as the task's first write, so its commit is held back."""
    first_stored = next(filter(None, plain.commits), None)
    return setup.around is not None and first_stored is not None and _is_by_functions(plain, first_stored)


def _is_by_functions(plain: PlainRun, effects) -> bool:
    return all(plain.program[effect.place] is write_by_function for effect in effects)
