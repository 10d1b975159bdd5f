"""Generates programs, which are sequences of operations."""

from collections.abc import Iterable
from random import Random

from tests.sessions.operations import (
    OPERATIONS,
    add,
    close,
    commit,
    commit_connection,
    fail,
    insert_row,
    reset,
    retry,
    rollback,
    update_no_row,
    with_block_fails,
    with_block_reads,
    write_and_commit_in_stream,
    write_in_stream,
)
from tests.sessions.setups import Setup
from tests.sessions.steps import Operation, Program

ENDINGS: list[Program] = [(), (commit,), (close,), (commit, fail), (commit, retry), (retry,)]
LONGEST_MIDDLE = 6
IN_EACH_SETUP: list[Program] = [
    (add, commit, fail),
    (add, with_block_reads),
    (with_block_reads, add),
    (rollback, update_no_row, commit, insert_row),
    (insert_row, reset),
    (with_block_fails, close),
    (insert_row, commit_connection),
    (write_in_stream, write_and_commit_in_stream),
]
"""One program for each rule, which CI runs in each set-up."""


def operations_with(features: set[str]) -> list[Operation]:
    return [operation for operation in OPERATIONS if operation.needs is None or operation.needs in features]


def covering_programs(operations: list[Operation], random: Random) -> list[Program]:
    """Ask of each operation: does it work after a committed write, is it a change, and does it cost the retries?"""
    programs: list[Program] = []
    for operation in operations:
        programs.append((add, commit, operation, *random.choice(ENDINGS)))
        programs.append((operation, close))
        programs.append((operation, commit, fail))
    return programs


def random_programs(operations: list[Operation], random: Random, count: int) -> list[Program]:
    likely = [*operations, *[commit] * 8, *[add] * 2, close]
    middles = [random.choices(likely, k=random.randint(2, LONGEST_MIDDLE)) for _ in range(count)]
    return [(*middle, *random.choice(ENDINGS)) for middle in middles]


def made_legal(program: Iterable[Operation], setup: Setup) -> Program:
    """Insert a commit wherever `session.begin()` would meet an open transaction."""
    legal = []
    may_be_open = setup.around is not None
    for operation in program:
        if operation.begins_transaction and may_be_open:
            legal.append(commit)
        legal.append(operation)
        may_be_open = not operation.ends_transaction
    return tuple(legal)
