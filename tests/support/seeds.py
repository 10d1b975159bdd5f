"""The seeds of the random tests. They are the same in each run, unless `--seed` moves them."""

import os

VARIABLE = "QSTORE_TEST_SEED"
"""Passes the option on to the processes that the tests start."""


def seed_of(default: int) -> int:
    return default + int(os.environ.get(VARIABLE, "0"))


def seeds_of(defaults: range) -> range:
    return range(seed_of(defaults.start), seed_of(defaults.stop))
