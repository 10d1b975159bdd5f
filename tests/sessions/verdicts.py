"""Compares a task's run with that of a plain session.

A task reads what the plain session reads, and its commits store the same, at the same moment. These rules go further:

- With `atomic=True`, nothing is stored until the call succeeds.
- Where a close would drop a change, the call is dead, and the change is rolled back.
- After a commit of the connection, the call is dead.
- A call that has stored a write is not retried. A call whose commits have only followed reads is retried.
- A task may be refused if it uses its session after a commit that has ended the transaction of `around`.
"""

from collections.abc import Iterator

from tests.sessions.accepted import is_accepted
from tests.sessions.application import PLACE_OF_AROUND
from tests.sessions.calls import TaskRun
from tests.sessions.effects import NOTHING, Effects
from tests.sessions.plain import Ending, PlainRun
from tests.sessions.setups import Setup
from tests.sessions.steps import Kind

CLOSED_WITH_CHANGES = "uncommitted changes"
USED_AFTER_AROUND = "ended the transaction of `around`"
COMMITS_STORED = "commits are stored"


def difference(setup: Setup, plain: PlainRun, task: TaskRun) -> str | None:
    """Describe the first rule that the task breaks."""
    if is_accepted(setup, plain):
        return None
    found = next(_differences(setup, plain, task), None)
    if found is None:
        return None
    reason = task.reason.partition("\n")[0]
    return f"{found} (the call is {task.state} after {task.starts} attempts: {reason:.200})"


def _differences(setup: Setup, plain: PlainRun, task: TaskRun) -> Iterator[str]:
    if task.has_committed_the_test:
        yield "the transaction of the test is committed"
    if setup.around is not None and USED_AFTER_AROUND in task.reason:
        yield from _of_refusal_after_around(setup, plain, task)
        return
    yield from _of_ending(setup, plain, task)
    yield from _of_effects(setup, plain, task)
    if setup.around_writes:
        yield from _of_row_of_around(task)


def _of_ending(setup: Setup, plain: PlainRun, task: TaskRun) -> Iterator[str]:
    is_close_refused = CLOSED_WITH_CHANGES in task.reason
    match plain.ending:
        case Ending.DROPS_CHANGES if not is_close_refused:
            yield "a close with changes is not refused"
        case Ending.DROPS_CHANGES if task.place != plain.place:
            yield f"the close at place {plain.place} drops changes, but the task ends at place {task.place}"
        case Ending.DROPS_CHANGES | Ending.COMMITS_CONNECTION:
            if not _is_dead_at_once(task):
                yield "the call is not dead at once"
        case _ if is_close_refused:
            yield "a close without a change is refused"
        case Ending.RETURNS if task.state != "succeeded" or task.starts != 1:
            yield "the call does not succeed in its first attempt"
        case Ending.FAILS:
            yield from _of_failure(setup, plain, task)


def _of_failure(setup: Setup, plain: PlainRun, task: TaskRun) -> Iterator[str]:
    if task.place != plain.place:
        yield f"the task fails early, at place {task.place}"
    elif setup.is_atomic or not _may_have_committed_a_write(task):
        if not task.is_retried:
            yield "the call has stored no write, and is not retried"
    elif plain.final and not _is_dead_at_once(task):
        yield "the call has stored a write, and is not dead at once"
    elif plain.final and COMMITS_STORED not in task.reason:
        yield "the dead letter does not name the stored commits"
    elif not task.is_retried and not _is_dead_at_once(task):
        yield "the call is neither retried nor dead"


def _of_effects(setup: Setup, plain: PlainRun, task: TaskRun) -> Iterator[str]:
    reads = task.reads
    commits = [_of_task(effects) for effects in task.commits]
    expected_commits = [NOTHING] * len(plain.commits) if setup.is_atomic else plain.commits
    is_undone = setup.is_atomic and plain.ending is not Ending.RETURNS
    allowed_finals = [NOTHING if is_undone else plain.final]
    if plain.ending is Ending.COMMITS_CONNECTION:  # the task can be stopped before that commit, or only later
        reads = reads[: len(plain.reads)]
        commits = commits[: len(plain.commits)]
        allowed_finals.append(plain.final | plain.pending)

    if reads != plain.reads:
        yield f"the task reads {reads}, and a plain session {plain.reads}"
    if commits != expected_commits and setup.shows_commits(task.database):
        yield f"the commits store {_shown(*commits)}, and not {_shown(*expected_commits)}"
    if _of_task(task.final) not in allowed_finals:
        yield f"in the end, {_shown(_of_task(task.final))} is stored, and not {_shown(allowed_finals[0])}"


def _of_row_of_around(task: TaskRun) -> Iterator[str]:
    """The row is stored with the first write or the ack, unless the task rolls back. A close keeps it."""
    is_stored = task.final != _of_task(task.final)
    is_due = task.state == "succeeded" or bool(_of_task(task.final))
    may_be_undone = any(operation.rolls_back for operation in task.program)
    if is_stored and task.is_retried:
        yield "the row of `around` is stored, and the call is retried"
    if is_due and not is_stored and not may_be_undone:
        yield "the row of `around` is lost"


def _of_refusal_after_around(setup: Setup, plain: PlainRun, task: TaskRun) -> Iterator[str]:
    """The task is stopped after its first real commit, which stores what the plain session's commit stores."""
    if not _may_have_committed_a_write(task):
        yield "the session is refused after `around`, although no write was committed"
    if not _is_dead_at_once(task):
        yield "the call is not dead at once"
    first_stored = next(filter(None, plain.commits), NOTHING)
    is_same = _of_task(task.final) in {NOTHING, first_stored}
    if setup.shows_commits(task.database):
        commits = [_of_task(effects) for effects in task.commits]
        is_same = commits == plain.commits[: len(commits)] and commits[-1:] == [_of_task(task.final)]
    if not is_same:
        yield f"before the refusal after `around`, the task stores {_shown(task.final)}"


def _may_have_committed_a_write(task: TaskRun) -> bool:
    harmless = {Kind.READ} if task.database.name == "mysql" else {Kind.READ, Kind.NO_ROW}
    has_written = False
    is_kept = False  # a close keeps the database's transaction, in which a rollback then ends only a savepoint
    for operation in task.program[: task.place + 1]:
        has_written = has_written or operation.kind not in harmless
        if operation.commits and has_written:
            return True
        if operation.rolls_back:
            has_written = has_written and is_kept
        elif operation.ends_transaction:
            is_kept = not operation.commits
    return False


def _is_dead_at_once(task: TaskRun) -> bool:
    return task.state == "dead" and task.starts == 1


def _of_task(effects: Effects) -> Effects:
    return frozenset(effect for effect in effects if effect.place != PLACE_OF_AROUND)


def _shown(*states: Effects) -> str:
    """Show the places that have an effect."""
    return " then ".join(str(sorted(effect.place for effect in effects)) for effects in states) or "nothing"
