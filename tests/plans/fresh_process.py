"""Counts in a process of its own. Other tests leave listeners and imported modules behind, which add calls."""

import multiprocessing
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from tests.support.sweeps import fix_sweeps


def in_fresh_process[R](function: Callable[..., R], *arguments: object) -> R:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=fix_sweeps) as executor:
        return executor.submit(function, *arguments).result()
