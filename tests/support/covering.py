"""Chooses few cases of each test function, so that each value of a parameter occurs, but not each combination."""

from collections.abc import Callable, Hashable, Sequence
from itertools import combinations
from pathlib import Path
from random import Random
from zlib import crc32

import pytest

Traits = set[Hashable]
"""What a case tests. The chosen cases of a function have all traits of its other cases."""

IN_PAIRS = {Path(__file__).parents[1] / name for name in ("open_transactions", "outages", "releases")}
"""The folders whose subject is a combination, such as that of a release and a part of its stored data."""

WHOLE = (
    *("test_generated*.py", "life_cycle/test_histories.py", "fuzz/test_*.py"),
    *("setups/test_*tour.py", "releases/test_stored_data.py", "releases/test_keys_and_calls.py"),
)
"""The generated tests, the tours and the stored data of releases. They find most faults, so a sample has them all."""

SAMPLED_SHARE = 1 / 4


def inputs(case: pytest.Item) -> Traits:
    """Return the database, which has SQL of its own, and the entry of each `parametrize`. Fixtures do not count."""
    parameters = _parameters(case)
    traits: Traits = {_servers(case)}
    for marker in case.iter_markers("parametrize"):
        listed = marker.args[0]
        names = listed.replace(",", " ").split() if isinstance(listed, str) else listed
        traits.add(tuple((name, parameters[name]) for name in names))
    return traits


def values(case: pytest.Item) -> Traits:
    """Return the database and the value of each parameter, also those of fixtures, such as the back end."""
    named_values = sorted(_parameters(case).items())
    traits: Traits = {_servers(case), *named_values}
    if case.path.parent in IN_PAIRS:
        traits.update(combinations(named_values, 2))
    return traits


def complete(
    chosen: Sequence[pytest.Item], cases: Sequence[pytest.Item], traits_of: Callable[[pytest.Item], Traits]
) -> list[pytest.Item]:
    """Add cases of one function to the chosen ones until no trait is missing. The choice is the same in each run."""
    if len(chosen) == len(cases):
        return list(chosen)
    shuffled = sorted(cases, key=lambda case: crc32(case.name.encode()))
    traits = {case: traits_of(case) for case in shuffled}
    missing = set().union(*traits.values()).difference(*(traits[case] for case in chosen))
    completed = list(chosen)
    while missing:
        best = max(shuffled, key=lambda case: len(traits[case] & missing))
        completed.append(best)
        missing -= traits[best]
    return completed


def sample(in_ci: Sequence[pytest.Item], cases: Sequence[pytest.Item], seed: int) -> list[pytest.Item]:
    """Return CI's cases of one function, a case for each other database, and a share of the further cases.

    `cases` begin with the usual ones, which serve for the databases. The seed chooses the share.
    """
    if any(cases[0].path.match(pattern) for pattern in WHOLE):
        return list(cases)
    databases = {_servers(case) for case in in_ci}
    chosen = []
    for case in cases:
        is_needed = case in in_ci or _servers(case) not in databases
        if is_needed or Random(f"{seed} {case.nodeid}").random() < SAMPLED_SHARE:
            chosen.append(case)
            databases.add(_servers(case))
    return chosen


def _servers(case: pytest.Item) -> frozenset[str]:
    return frozenset(marker.name for marker in case.iter_markers() if marker.name in ("postgresql", "mysql"))


def _parameters(case: pytest.Item) -> dict[str, str]:
    """Return the values as text, because not all are hashable."""
    given = case.callspec.params if hasattr(case, "callspec") else {}
    return {name: repr(value) for name, value in given.items()}
